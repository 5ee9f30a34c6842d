"""The record of a guided operation, as it is stored, sent to peers and returned by the API."""

from contextvars import ContextVar
from pathlib import Path

import msgspec

PROTECT = "protect"
ADD_DIRECTORY = "add-directory"
UNPROTECT = "unprotect"  # `kage cluster destroy` has one such record for each hierarchy.
RESTORE = "restore"

# The ID of the operation on whose behalf this process sends requests, or this task serves one.
REQUESTER = ContextVar("operation", default="")


class Reformat(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a restore to new filesystems, which cannot keep that state on the mirrors."""

    backup: str
    from_cluster: str | None = None
    blocked: tuple[str, ...] = ()  # The filesystem resources that no node may mount yet.
    was_held: bool = False  # An operator had stopped the hierarchy before.
    undo: str = ""  # The backup of the old disks. Once it is set, they may have been erased.


class OperationRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One run of `kage protect`, `unprotect`, `cluster destroy` or `mirror restore` for one hierarchy."""

    hierarchy: str
    id: str  # The ID of the holder of the lock on `node`.
    kind: str  # "protect" | "add-directory" | "unprotect" | "restore"
    node: str
    user: str
    command: str  # The command that finishes the operation.
    pid: int = 0
    time: float = 0.0  # The Unix time at which the run began.
    state: str = "running"  # "running" | "interrupted" | "done" | "failed" | "abandoned"
    is_pinned: bool = False  # Data may be on its way to the mirror, so only `node` can finish the operation.
    is_planning: bool = False  # The run has not touched the hierarchy, so an interruption ends it.
    # The resources that the operation stops, under a maintenance mode of its own.
    withheld: tuple[str, ...] = ()
    # The mounts that the configuration must contain before the withheld resources have all of their data.
    awaited: tuple[str, ...] = ()
    # The resources that use a directory which only `node` has, until the operation has replicated it.
    confined: tuple[str, ...] = ()
    reformat: Reformat | None = None
    restored: str = ""  # The backup whose data a finished restore has put in place.
    number: int = 0  # Orders the runs of one node.
    revision: int = 0  # Orders the states of one run.

    @property
    def is_open(self) -> bool:
        """Return whether the operation still has to be finished or abandoned."""
        return self.state in {"running", "interrupted"}

    @property
    def is_confining(self) -> bool:
        """Return whether the confined resources may run on `node` only. In the downtime, `awaited` rules."""
        return bool(self.confined) and not self.awaited

    @property
    def abandon_command(self) -> str:
        """Return the command with which an operator gives the operation up."""
        return f"kage recover {self.hierarchy} --abandon"

    @property
    def problem(self) -> str:
        """Describe an open operation."""
        if self.state == "running":
            return f"`{self.command}` is running on {self.node} (user {self.user}, process {self.pid})"
        return f"`{self.command}` was left unfinished on {self.node} (user {self.user})"

    @property
    def remedy(self) -> str:
        """Return the operator's next step for an open operation."""
        if self.state == "running":
            return "wait until it has ended, or interrupt that process"
        place = "on the active node" if self.kind == RESTORE else "there"
        return f"repeat that command {place}; if that is impossible, run `{self.abandon_command}`"

    @property
    def refusal(self) -> str:
        """Return the response to a request that conflicts with the operation."""
        return f"{self.problem}: {self.remedy}"

    def list_barred(self, node: str, *, lacks_data: bool) -> tuple[str, ...]:
        """Return the resources that must not start on `node`, whose configuration may lack `awaited`."""
        return (
            *(self.withheld if lacks_data else ()),
            *(self.reformat.blocked if self.reformat else ()),
            *(self.confined if self.is_confining and self.node != node else ()),
        )

    def admits(self, kind: str, node: str) -> bool:
        """Return whether a new run of `kind` on `node` may replace this one."""
        if self.state != "interrupted":
            return not self.is_open
        if self.is_pinned:
            return (kind, node) == (self.kind, self.node)
        return self.kind != RESTORE or kind == RESTORE


def move_journal_path(state_dir: Path, hierarchy: str) -> Path:
    """Return the file that exists while `kage protect` has not finished moving this host's data."""
    return state_dir / "protect" / f"{hierarchy}.journal"
