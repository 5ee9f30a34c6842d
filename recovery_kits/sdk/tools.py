"""What a kit may use: commands, control groups, AWS, and what it is told of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol

from agent.core.ids import FOREVER
from agent.core.model import Limits
from recovery_kits.sdk.replicas import NOT_REPLICATED, Replicas

PoolEvent = Literal["member-down", "member-up", "pool-down", "pool-up", "class-late", "class-in-time"]


class Run(Protocol):
    """Runs a command to its end in a process group of its own.

    The group is killed as a whole when the caller is cancelled. Returns stdout; raises
    `CommandFailed` when the code is not 0, `FileNotFoundError` when there is no such program.
    `log` gets each line of stdout and stderr as it is printed, a daemon that the command leaves
    behind goes on running and may keep the output open.
    """

    async def __call__(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,  # added to a minimal environment
        log: Callable[[str], None] | None = None,
    ) -> str:
        """Run `argv`, which is never given to a shell."""


class Group(Protocol):
    """The control group of a resource: the processes of the application that its kit has started here.

    A kit starts the application by `tools.start`, and stops it by `tools.run`. After a good stop it ends what
    that has left behind, such as a server's workers that go on serving:

        if self.tools.group is not None:
            for process in await self.tools.group.end():
                self.tools.log(f"was left running, and is ended: {process}")

    Only what was started by `tools.start` is in it, and not what an agent without such groups has started.
    """

    @property
    def run(self) -> Run:
        """As `Tools.run`, in the group."""

    def is_empty(self) -> bool:
        """Does nothing run in it?"""

    def processes(self) -> Collection[int]:
        """Their numbers."""

    async def end(self) -> tuple[str, ...]:
        """End all that is in it: SIGTERM, after 2 s SIGKILL. Returns what that was: "nginx (pid 4711)".

        Raises KitError for what can't be killed.
        """


class Authority(Protocol):
    """This node's right to act for one hierarchy, which runs out."""

    def ms_left(self) -> int:
        """For how many milliseconds it may still act; 0 or less: not any more.

        Asked in threads of the AWS session, beside a running event loop, and answered at once.
        """


class _Always:
    def ms_left(self) -> int:
        return FOREVER


ALWAYS: Authority = _Always()  # for what is no hierarchy's: fencing; and for tests


class Ec2(Protocol):
    """EC2 as kits use it: bounded in time, errors told apart (see agent.aws)."""

    async def __call__(
        self,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Call e.g. "replace_route"; raises agent.aws.AwsError.

        `role` is the ARN of a role to call as, in another account perhaps; None: the node's own.

        EC2 has no compare-and-set. So whatever isn't `describe_…` or `get_…` needs `authority` (TypeError
        without), and that is asked at the last moment before the request goes out: when it is over,
        nothing is sent, and the AwsError is NO_AUTHORITY.
        """


class Identity(Protocol):
    """Who this machine is to AWS; read from IMDSv2 once and cached."""

    @property
    def instance_id(self) -> str:
        """Such as "i-0abc…"."""

    @property
    def region(self) -> str:
        """Such as "ap-northeast-1"."""

    @property
    def availability_zone(self) -> str:
        """Such as "ap-northeast-1a"."""

    def interface(self, device: str) -> str:
        """The ENI id behind a device name such as "eth0"; raises agent.aws.AwsError if unknown."""


class Aws(Protocol):
    """One bounded AWS session for all kits of an agent."""

    @property
    def ec2(self) -> Ec2:
        """EC2, in this machine's region."""

    async def call(
        self,
        service: Any,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Another service's operation, e.g. "route53", "list_resource_record_sets"; otherwise as `Ec2`.

        `authority` is needed for what changes something in "ec2", "route53" or "elbv2".
        """

    async def identity(self) -> Identity:
        """This machine's identity; raises agent.aws.AwsError when IMDS can't be reached."""

    async def refresh_identity(self) -> Identity:
        """The same, read anew: a network interface may have come or gone."""


@dataclass(frozen=True)
class Site:
    """Where a resource lives: the cluster around it, and folders of its own."""

    cluster: str = ""
    nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # those that may run it -> addresses,
    # the comm path of highest priority first
    dead_after_ms: int = 2_000  # how long silence may last before a node is lost
    state_dir: Path = Path("/var/lib/kagemusha")  # what must survive a restart of the machine
    runtime_dir: Path = Path("/run/kagemusha")  # what must not
    comm_paths: tuple[str, ...] = ()  # the names of the comm paths, in the order of each node's addresses


@dataclass(frozen=True)
class Tools:
    """What a kit may use; passed in, so that tests can pass in others."""

    tag: str
    node: str
    run: Run
    aws: Aws
    authority: Authority = ALWAYS  # over the resource's hierarchy; for `aws.ec2` and the like
    replicas: Replicas = NOT_REPLICATED  # where the kit is `replicated`
    site: Site = field(default_factory=Site)
    limits: Limits = field(default_factory=Limits)  # of its actions; only where the kit is `by_limits`
    # For a purpose of the kit's: 32 bytes each, the same on all nodes, which nothing but the cluster's key
    # leads to. The first is in use; a second is there while the key is rotated. (): no agent runs here.
    secrets: Callable[[str], tuple[bytes, ...]] = field(default=lambda _purpose: ())
    log: Callable[[str], None] = field(default=lambda _line: None)  # one line to the journal
    # An event for people, `resource-recovered`: what the kit has put right by itself, and what was wrong.
    tell: Callable[[str], None] = field(default=lambda _text: None)
    # The action goes on well, and how far it is: the limit of `restore` and `recover` counts from now, up to
    # `limits.restore_most` in all. `kage status` shows the text. Only for what can be seen to go on.
    progress: Callable[[str], None] = field(default=lambda _text: None)
    # An event of that name for people, about servers that a load balancer in service here has behind it.
    tell_pool: Callable[[PoolEvent, str], None] = field(default=lambda _event, _text: None)
    group: Group | None = None  # None: nobody can tell; no cgroup v2, or the agent isn't under its unit

    @property
    def start(self) -> Run:
        """As `run`, for a command that starts the application: what it leaves running is in `group`."""
        return self.run if self.group is None else self.group.run
