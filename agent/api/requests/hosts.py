"""The requests with which a guided command inspects and changes a host, and the record of those changes.

Invariants:
- A request names units and directories. It never contains a command line or the content of a file.
- Every request is idempotent.
"""

from typing import Annotated, Any, Literal

import msgspec

from agent.api.reports.run_record import Line, RunRecord
from agent.system.address_coverage import Coverage

TIMEOUT_S = 900.0  # A request may have to stop a database, or to rebuild the initramfs.

Name = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9._-]*\Z")]
UnitName = Annotated[
    str, msgspec.Meta(pattern=r"^[A-Za-z0-9:_.\\@-]+\.(service|socket|target|timer|mount|path)\Z")
]
AbsolutePath = Annotated[str, msgspec.Meta(pattern=r"^/[^\x00-\x1f]*\Z")]
ServiceName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9:_.\\@-]*\Z")]  # Needs no suffix.
ListItem = Annotated[str, msgspec.Meta(pattern=r"^[^\x00-\x20,=]+\Z")]


class HostError(Exception):
    """A host cannot be inspected or changed. `hint` is the next step for the operator."""

    def __init__(self, text: str, hint: str = "") -> None:
        super().__init__(text)
        self.text, self.hint = text, hint


class Request(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="action"):
    """The fields that all requests have."""

    hierarchy: Name
    units: list[UnitName] = []  # In start order.
    directories: list[AbsolutePath] = []  # The application's own paths, on which its data is mounted.


class Inspect(Request, frozen=True, kw_only=True, tag="inspect"):
    """A request to describe the units and the disk, and to verify that the host can be prepared."""

    disk: AbsolutePath | None = None  # The disk of a new mirror.


class Measure(Request, frozen=True, kw_only=True, tag="measure"):
    """A request to determine the size of the directories."""


class FindJobs(Request, frozen=True, kw_only=True, tag="find-jobs"):
    """A request to list the unguarded jobs that name one of the directories."""

    mount_points: list[AbsolutePath]  # The hierarchy's future mounts, beginning with that of the mirror.
    managed: list[str] = []  # The units that will run only on the active node.
    accepted: list[AbsolutePath] = []  # The entries of `may_differ`.


class ListSockets(Request, frozen=True, kw_only=True, tag="list-sockets"):
    """A request to determine where the units listen."""

    address: str  # The virtual IP address at which clients expect them.


class ListDisks(Request, frozen=True, kw_only=True, tag="list-disks"):
    """A request to list the EBS volumes that hold no recognised data."""


class Survey(Request, frozen=True, kw_only=True, tag="survey"):
    """A request to list the units, network devices and free disks."""


class PrepareMirror(Request, frozen=True, kw_only=True, tag="prepare-mirror"):
    """A request to create the mirror's mount point, and to keep mdadm from assembling the mirror."""


class Prepare(Request, frozen=True, kw_only=True, tag="prepare"):
    """A request to guard and stop the units, and to replace the directories with empty mount points."""

    enabled: list[UnitName] = []  # The units to enable behind their guard, as on the active node.
    unguarded: list[UnitName] = []  # The units to disable instead, because they get no guard.
    keeps_running: bool = False  # The host is the active node, whose units the cluster will adopt.


class Revert(Request, frozen=True, kw_only=True, tag="revert"):
    """A request to undo `Prepare`, which also starts the units that were running before it."""

    # The states to restore instead of the recorded ones, which may date from a deleted hierarchy.
    states: dict[UnitName, UnitState] = {}


class Retire(Request, frozen=True, kw_only=True, tag="retire"):
    """A request to disable the units on a standby, after their hierarchy has left the configuration."""

    receipt: str  # The id of the removal.
    keeps_guards: bool = True
    addresses: list[str] = []  # The hierarchy's virtual IP addresses, which this host must no longer add.


class Delegate(Request, frozen=True, kw_only=True, tag="delegate"):
    """A request to run `kage unprotect` for the hierarchy. Repeating the request polls for the result."""

    attempt: Name
    destroys: bool = False  # Run `kage cluster destroy --this-node` instead.
    dry_run: bool = False
    keep_address: bool = False
    user: str | msgspec.UnsetType = msgspec.UNSET


class Protect(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="verb", tag="protect"):
    """The arguments of `kage protect` that an administrator can choose in the console."""

    units: Annotated[list[ServiceName], msgspec.Meta(min_length=1)]
    name: Name | None = None
    data: list[AbsolutePath] = []
    disks: dict[ListItem, Annotated[str, msgspec.Meta(pattern=r"^/[^\x00-\x1f,]+\Z")]] = {}  # By node.
    erase_unrecognised: list[ListItem] = []  # The nodes on which a disk need not be blank.
    vip: Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Fa-f]*[.:][0-9A-Fa-f.:]+\Z")] | None = None
    no_vip: bool = False
    check: Annotated[str, msgspec.Meta(pattern=r"^(https?|tcp)://[^\x00-\x20]+\Z")] | None = None
    accept: list[AbsolutePath] = []
    export: list[AbsolutePath] = []  # Each is DIRECTORY=NETWORK,NETWORK.
    mirror_path: Name | None = None
    use_local_data: bool | msgspec.UnsetType = msgspec.UNSET
    follow: bool | msgspec.UnsetType = msgspec.UNSET
    backup_every: Name | msgspec.UnsetType = msgspec.UNSET
    copy_backups_to: Name | msgspec.UnsetType = msgspec.UNSET


class Unprotect(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="verb", tag="unprotect"):
    """The arguments of `kage unprotect`."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[^\x00-\x1f-][^\x00-\x1f]*\Z")]
    keep_address: bool = False


class StartPlan(Request, frozen=True, kw_only=True, tag="start-plan"):
    """A request to start a dry run."""

    id: Name
    user: str
    command: Protect | Unprotect
    test: bool | msgspec.UnsetType = msgspec.UNSET  # Add `--test`.


class ConfirmPlan(Request, frozen=True, kw_only=True, tag="confirm-plan"):
    """A request to start the command whose dry run has this id."""

    id: Name
    user: str
    disks: dict[str, str]  # The disk that the user has typed for each node.


class ListRuns(Request, frozen=True, kw_only=True, tag="list-runs"):
    """A request to describe the unconfirmed dry run and the last confirmed run."""


GuidedRequest = StartPlan | ConfirmPlan | ListRuns
HostRequest = (
    GuidedRequest
    | Inspect
    | Measure
    | FindJobs
    | ListSockets
    | ListDisks
    | Survey
    | PrepareMirror
    | Prepare
    | Revert
    | Retire
    | Delegate
)


class GuidedRun(msgspec.Struct, frozen=True, kw_only=True):
    """A run of `kage protect` or `kage unprotect` that was requested through the API."""

    id: str
    user: str
    time: float
    command: Protect | Unprotect
    is_plan: bool
    is_test: bool = False  # The command has the option `--test`.
    state: Literal["running", "done", "failed", "interrupted"] = "running"
    command_line: str = ""
    output: str = ""
    progress: str = ""  # The text that a terminal would show on the progress line.
    disks: dict[str, str] = {}  # The disk that the plan formats on each node.
    record: RunRecord | None = None
    progress_line: Line | None = None
    later_fields: dict[str, Any] = {}  # The options that release 0.7.0 has stored outside `command`.


class UnitState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a unit on one host."""

    exists: bool = True
    enabled: bool = False  # systemd or Debian's start.conf starts the unit at boot.
    running: bool = False
    guarded: bool = False


class HostRecord(msgspec.Struct, kw_only=True):
    """The state of one host before it was prepared for a hierarchy."""

    units: dict[str, UnitState] = {}
    # The path to which each directory was renamed, or "" if the directory did not exist.
    originals: dict[str, str] = {}
    files: list[str] = []  # The mount point and the mdadm files that `PrepareMirror` created or edited.


class DiskState(msgspec.Struct, frozen=True, kw_only=True):
    """A disk that holds no recognised data."""

    path: str  # A name that survives a reboot, if the disk has one.
    size_bytes: int
    is_blank: bool
    is_instance_store: bool = False


class DataSize(msgspec.Struct, kw_only=True):
    """The regular files in a directory tree."""

    size_bytes: int = 0
    files: int = 0
    modified_time: float = 0.0  # The Unix time of the latest change of a file's content.
    is_complete: bool = True  # After a timeout, the other fields are lower bounds.


class UnguardedJob(msgspec.Struct, frozen=True, kw_only=True):
    """A cron job or a timer that would use a hierarchy's data on a standby."""

    name: str  # A timer, a script, or FILE:LINE.
    kind: str  # "cron" | "anacron" | "script" | "program" (a script that no shell runs) | "timer"
    file: str  # The entry of `may_differ` that accepts the job.
    directories: list[str]  # It is empty if the job is too large to be examined.
    guard: str  # The shell commands or the unit setting that skip the job on a standby.
    guarded_line: str = ""  # A table's whole line with the guard. It may contain a secret.
    service: str = ""  # The unit that a timer starts.


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a request."""

    error: str = ""  # The reason why the request failed, or "".
    hint: str = ""
    record: HostRecord = msgspec.field(default_factory=HostRecord)
    units: dict[str, UnitState] = {}
    disk: DiskState | None = None
    sizes: dict[str, DataSize] = {}  # The result of `Measure`, by directory.
    jobs: list[UnguardedJob] = []  # The result of `FindJobs`.
    coverage: Coverage | None = None  # The result of `ListSockets`.
    free_disks: list[DiskState] = []  # The result of `ListDisks` and `Survey`.
    unit_names: list[str] = []  # The applications' services, for `Survey`.
    running_units: list[str] = []  # Those of `unit_names` that run.
    devices: dict[str, list[str]] = {}  # The IP addresses of each network device, for `Survey`.
    # The path to which `Prepare` would move each inspected directory.
    places: dict[str, str] = {}
    host_name: str = ""  # The name of the inspected host.
    accounts: dict[str, int] = {}  # The local users and groups, if units were inspected.
    occupied: list[str] = []  # The former mount points that have files after `Retire`.
    has_unfinished_move: bool = False  # `kage protect` has begun to move this host's data to the mirror.
    guards: list[str] = []  # The files of the start guards that remain after `Retire`.
    exit_code: int | None = None  # The result of `Delegate`, or None while its command runs.
    output: str = ""
    runs: list[GuidedRun] = []  # The result of `StartPlan`, `ConfirmPlan` and `ListRuns`.
