"""Makes a mirror as large as its disks have become, and the filesystem on it.

Invariants:
- Nothing grows while a copy is missing, and the filesystem grows only after all copies have the new part.
- A filesystem that is smaller than the mirror therefore marks an interrupted run, which the next completes.
- No leg is detached unless this node's disk has unused space or a run was interrupted.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from recovery_kits.contract import KitError, Run
from recovery_kits.mirror.bitmap_rebuild import replacement_blocker
from recovery_kits.mirror.job import Tell
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.sysfs import FROZEN, IDLE
from recovery_kits.mirror.mounted_filesystem import ROUNDING_BYTES, MountedFilesystem, find_filesystem
from recovery_kits.mirror.replication.leg_controller import LegController
from recovery_kits.mirror.source import Source

_LOOK_S = 0.5
_MIN_GROWTH_BYTES = 64 << 10  # mdadm may leave less than this unused at the end of a disk
_RECONNECT_S = 300.0  # for a leg to be taken back: seconds, unless much is written meanwhile
_STALL_TIMEOUT_S = 900.0  # md updates the position of a slow copy only every five minutes


@dataclass(frozen=True)
class Sizes:
    """The sizes of a mirror, its filesystem and this node's disk before a growth."""

    array: ArrayState
    filesystem: MountedFilesystem | None
    covered_bytes: int  # by the filesystem; the whole array if none is mounted
    capacity_bytes: int  # the largest array that this node's disk can hold

    @property
    def has_room(self) -> bool:
        """Whether this node's disk allows a larger array."""
        return self.capacity_bytes - self.array.size_bytes >= _MIN_GROWTH_BYTES

    @property
    def interrupted(self) -> bool:
        """Whether an earlier run left the filesystem smaller than the array."""
        return self.array.size_bytes - self.covered_bytes > ROUNDING_BYTES

    @property
    def is_complete(self) -> bool:
        """Whether nothing is left to grow, and md has no copy of an earlier run to finish."""
        return not (self.has_room or self.interrupted or self.array.sync_action in {FROZEN, "resync"})

    @property
    def whole_disk_message(self) -> str:
        """The result of a run that found no unused space on this node's disk."""
        return (
            f"the mirror already uses the whole disk of the source ({self.array.size_bytes} bytes); "
            "to grow it, enlarge every node's disk first"
        )


class Growth:
    """One mirror's, in service here."""

    def __init__(self, tag: str, array: Array, source: Source, run: Run) -> None:
        self._tag, self._array, self._source, self._run = tag, array, source, run

    def require_whole(self) -> None:
        """Raise KitError unless every copy is whole."""
        if lacking := [keeper.node for keeper in self._source.keepers.values() if not keeper.whole]:
            raise self._refusal(f"the copy of {' and '.join(lacking)} isn't complete: all must be, to grow")

    async def measure(self) -> Sizes:
        """Read the sizes on this node without changing a leg. Raises KitError, OSError and CommandFailed."""
        state = await self._state()
        filesystem = await find_filesystem(state.name, self._run)
        covered_bytes = state.size_bytes if filesystem is None else await filesystem.size_bytes()
        return Sizes(state, filesystem, covered_bytes, await self._array.local_capacity_bytes())

    async def grow(self, sizes: Sizes, tell: Tell) -> str:
        """Grow the mirror and its filesystem from `sizes`. Raises KitError, OSError and CommandFailed."""
        if sizes.is_complete:
            return sizes.whole_disk_message
        before, filesystem, interrupted = sizes.array, sizes.filesystem, sizes.interrupted
        if sizes.has_room or interrupted:
            for keeper in self._source.keepers.values():
                await self._see_size(keeper)
        async with self._source.bitmap_lock:
            self.require_whole()
            size_bytes = await self._array.max_size_bytes()
            if size_bytes - before.size_bytes >= _MIN_GROWTH_BYTES:
                await self._array.grow(await self._chunk_bytes_for(size_bytes))
            if interrupted:  # md may have no record that the part behind the filesystem was never copied
                await self._array.resync_from(sizes.covered_bytes)
        state = await self._wait_for_copy(tell)
        self.require_whole()
        if state.size_bytes != before.size_bytes:
            result = f"{before.size_bytes} bytes became {state.size_bytes}, and"
        elif interrupted:
            result = f"the mirror had already grown to {state.size_bytes} bytes, and now"
        elif sizes.has_room:
            return f"it has {state.size_bytes} bytes as before: enlarge every node's disk first"
        else:
            return sizes.whole_disk_message
        if filesystem is None:
            return f"{result} nothing on it was grown: no xfs or ext4 of it is mounted"
        await filesystem.grow()
        return f"{result} so did the {filesystem.mount.type} on {filesystem.mount.mount_point}"

    async def _chunk_bytes_for(self, size_bytes: int) -> int:
        """Choose the chunk size for `size_bytes`. The present one stays while its replacement is unsafe."""
        if not (blocker := replacement_blocker(self._tag, self._source)):
            return self._source.preferred_chunk_bytes(size_bytes)
        present_bytes = (await self._state()).chunk_bytes
        if await self._array.min_chunk_bytes(size_bytes) > present_bytes:
            raise self._refusal(f"the new size needs a new bitmap, but {blocker}")
        return present_bytes

    async def _wait_for_copy(self, tell: Tell) -> ArrayState:
        """Return the array's state once md is idle. Raise KitError if the copy stops advancing."""
        await asyncio.sleep(_LOOK_S)  # md begins a moment later
        done_bytes, advanced_at = None, time.monotonic()
        while (state := await self._state()).sync_action != IDLE:
            if state.sync_done_bytes != done_bytes:
                done_bytes, advanced_at = state.sync_done_bytes, time.monotonic()
            elif time.monotonic() - advanced_at > _STALL_TIMEOUT_S:
                raise self._refusal(
                    f"the copy of the new part has not advanced for {_STALL_TIMEOUT_S:g} s (md reports "
                    f"{state.sync_action}); check the disks, then repeat the command"
                )
            if state.sync_action == FROZEN:
                async with self._source.bitmap_lock:  # a keeper holds it while it needs the array frozen
                    await self._array.thaw()
            tell(100 * state.part)
            await asyncio.sleep(_LOOK_S)
        return state

    async def _see_size(self, keeper: LegController) -> None:
        """By a new connection: one that stands keeps the size that the disk had."""
        keeper.copy_afresh(full=False)
        try:
            async with asyncio.timeout(_RECONNECT_S):
                while keeper.afresh or not keeper.whole:  # noqa: ASYNC110 (the kernel tells nobody)
                    await asyncio.sleep(_LOOK_S)
        except TimeoutError:
            why = f": {keeper.why}" if keeper.why else ""
            raise self._refusal(f"{keeper.node} wasn't taken back within {_RECONNECT_S:g} s{why}") from None

    async def _state(self) -> ArrayState:
        state = await self._array.state()
        if state is None:
            raise self._refusal("the mirror was stopped meanwhile")
        return state

    def _refusal(self, reason: str) -> KitError:
        return KitError(self._tag, "grow", reason)
