"""Takes disks that another program has added to the array on the source's host out of use.

Such a disk is no node's replica, like a volume that was restored from a snapshot, or stands in for the
source's own disk. md would serve reads from it, and clears the bits of the chunks that it has copied to it.

Invariants:
- No disk is failed while the voters may hold it as in sync, or unless a replica that is in sync remains.
- A disk that is no node's replica leaves the array only after the bitmap has been replaced. Every absent
  target then gets a full resync, even if the agent is killed in between.
"""

import errno
from collections.abc import Callable, Collection

from recovery_kits.mirror.md.sysfs import ArrayState, MemberState
from recovery_kits.mirror.replication.attachment import Attachment
from recovery_kits.mirror.replication.leg_controller import LegContext, LegController
from recovery_kits.mirror.replication.leg_policy import AgreedStatus


class StrayDisks:
    """Finds and removes the members of the source's array that no leg controller is responsible for."""

    def __init__(self, context: LegContext, controllers: Callable[[], Collection[LegController]]) -> None:
        """Create the guard. `controllers` returns the controllers of the current and the former targets."""
        self._context = context
        self._controllers = controllers
        self._disk_name = context.spec.disk_name
        self._local = Attachment(context.spec, context.spec.node, context.log)

    def adopt_local_disk(self, state: ArrayState) -> None:
        """Record the source's own disk when the source starts, unless the voters have excluded it."""
        local, voters = state.member(self._disk_name), self._context.in_sync_set
        if local is not None and (voters.is_listed(self._context.spec.node) or voters.is_empty):
            self._local.record(local)

    def is_local_in_sync(self, state: ArrayState) -> bool:
        """Return whether the source's own disk is a complete member that an agent has added."""
        local = state.member(self._disk_name)
        return local is not None and _is_complete(local) and self._local.matches(local)

    def find(self, state: ArrayState) -> list[MemberState]:
        """Return the members that must be failed or removed."""
        remote = {leg.link.device for leg in self._controllers()}
        return [member for member in state.members if member.name not in remote and self._is_stray(member)]

    def _is_removal_safe(self, state: ArrayState) -> bool:
        """Return whether every replica that may be in sync is accounted for, and one of them works."""
        controllers, node = self._controllers(), self._context.spec.node
        devices = {node: self._disk_name} | {leg.node: leg.link.device for leg in controllers}
        # A replica whose device could not be looked up would look like a stray disk.
        if not all(state.member(device) or self._is_excluded(name) for name, device in devices.items()):
            return False
        in_sync = {leg.link.device for leg in controllers if leg.in_sync}
        return self.is_local_in_sync(state) or any(
            member.name in in_sync and _is_complete(member) for member in state.members
        )

    def _is_stray(self, member: MemberState) -> bool:
        if self._local.matches(member):
            return False
        is_local = member.name == self._disk_name
        return not is_local or (not member.faulty and self._is_excluded(self._context.spec.node))

    def _is_excluded(self, node: str) -> bool:
        return self._context.in_sync_set.agreed_status(node) is AgreedStatus.NO

    async def remove(self) -> None:
        """Take the stray disks out of use. The caller holds `add_lock`.

        Raises OSError, NbdError and CommandFailed.
        """
        array = self._context.array
        if (state := await array.state()) is None:
            return
        for member in self.find(state):
            if not self._is_removal_safe(state):
                raise OSError(
                    errno.EBUSY, f"the mirror may depend on {member.name}, which no agent has added"
                )
            if not member.faulty:
                self._context.log(
                    f"another program has added {member.name} to the mirror's array, so it is not in sync "
                    "and is taken out of use; do not change a mirror with mdadm"
                )
                await array.fail(member.name)
            if member.name != self._disk_name:  # A failed local disk stays, and causes a failover.
                await self._context.leftover.end()
                await array.renew_bitmap()
                await array.remove(member.name)


def _is_complete(member: MemberState) -> bool:
    return member.in_sync and not (member.faulty or member.bad_blocks)
