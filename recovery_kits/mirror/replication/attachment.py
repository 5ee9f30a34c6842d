"""Distinguishes a leg that an agent has added to the array from one that another program has added.

md declares a leg in sync once it has copied what its own bitmap marks, whoever has added the leg. The source
therefore records each of its own additions, in a file that outlives the agent but not the host's boot.

Invariants:
- A leg that the record does not name is not in sync, and leaves the array.
- A leg that the voters hold as in sync when the agent starts is recorded as it is.
- A lost record costs at most a new attachment. It never makes a leg pass as in sync.
"""

from collections.abc import Callable

from recovery_kits.mirror.md.sysfs import MemberState
from recovery_kits.mirror.spec import MirrorSpec


class Attachment:
    """The record of the array member that an agent has added as the leg of one node."""

    def __init__(self, spec: MirrorSpec, node: str, log: Callable[[str], None]) -> None:
        self._path = spec.runtime / ".attached" / f"{spec.tag}@{node}"
        self._log = log
        try:
            self._membership = int(self._path.read_text())
        except OSError, ValueError:
            self._membership = 0

    def matches(self, member: MemberState) -> bool:
        """Return whether `member` has stayed in the array since it was recorded."""
        return member.membership == self._membership

    def record(self, member: MemberState) -> None:
        """Record `member` as the agent's own. If the file cannot be written, only this agent knows that."""
        if self.matches(member):
            return
        self._membership = member.membership
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._path.write_text(str(member.membership))
        except OSError as error:
            self._log(f"cannot record that the agent has attached {member.name}: {error}")
