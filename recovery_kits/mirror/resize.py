"""The `kage mirror grow` subcommand, which grows a running mirror and its filesystem to fill enlarged disks.

Invariants:
- Nothing grows while a replica is out of sync, and the filesystem grows only after the new region has been
  resynced to all replicas.
- A filesystem that is smaller than the mirror therefore indicates an interrupted run, which the next run
  completes.
- No connection is replaced unless the source's disk has unused space or an earlier run was interrupted.
"""

import asyncio
import time
from dataclasses import dataclass

from recovery_kits.contract import KitError, Run
from recovery_kits.mirror.job import ProgressCallback
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.sysfs import FROZEN, IDLE, SWEEP
from recovery_kits.mirror.mounted_filesystem import ROUNDING_BYTES, MountedFilesystem, find_filesystem
from recovery_kits.mirror.replication.leg_controller import LegController
from recovery_kits.mirror.source import Source

_POLL_INTERVAL_S = 0.5
_MIN_GROWTH_BYTES = 64 << 10  # mdadm may leave less than this unused at the end of a disk.
_RECONNECT_TIMEOUT_S = 300.0  # Reattaching a leg takes seconds, unless a lot of data is written meanwhile.
_STALL_TIMEOUT_S = 900.0  # md updates the position of a slow resync only every five minutes.


@dataclass(frozen=True)
class Sizes:
    """The sizes of a mirror's array, its filesystem and the source's disk before the mirror is grown."""

    array: ArrayState
    filesystem: MountedFilesystem | None
    covered_bytes: int  # the filesystem's size, or the array's size if no filesystem is mounted
    capacity_bytes: int  # the largest array size that the source's disk can hold

    @property
    def has_room(self) -> bool:
        """Return whether the source's disk has enough unused space for the array to grow."""
        return self.capacity_bytes - self.array.size_bytes >= _MIN_GROWTH_BYTES

    @property
    def interrupted(self) -> bool:
        """Return whether the filesystem is smaller than the array, which indicates an interrupted `grow`."""
        return self.array.size_bytes - self.covered_bytes > ROUNDING_BYTES

    @property
    def is_complete(self) -> bool:
        """Return whether there is nothing to grow, and md has no unfinished resync from an earlier `grow`."""
        return not (self.has_room or self.interrupted or self.array.sync_action in {FROZEN, "resync"})

    @property
    def whole_disk_message(self) -> str:
        """Return the result message for a `grow` that found no unused space on the source's disk."""
        return (
            f"the mirror already uses the whole disk of the source ({self.array.size_bytes} bytes); "
            "to grow it, enlarge every node's disk first"
        )


class Growth:
    """One run of `kage mirror grow` on the source node."""

    def __init__(self, tag: str, array: Array, source: Source, run: Run) -> None:
        self._tag, self._array, self._source, self._run = tag, array, source, run

    def require_in_sync(self) -> None:
        """Raise KitError unless every target's replica is in sync."""
        if stale := [
            controller.node for controller in self._source.controllers.values() if not controller.in_sync
        ]:
            raise self._refusal(
                f"the replica on {' and '.join(stale)} is not in sync; repeat the command when every "
                "replica is in sync"
            )

    async def measure(self) -> Sizes:
        """Measure the array, its filesystem and the source's disk, without changing any leg.

        Raises KitError, OSError and CommandFailed.
        """
        state = await self._state()
        filesystem = await find_filesystem(state.name, self._run)
        covered_bytes = state.size_bytes if filesystem is None else await filesystem.size_bytes()
        return Sizes(state, filesystem, covered_bytes, await self._array.local_capacity_bytes())

    async def grow(self, sizes: Sizes, report_progress: ProgressCallback) -> str:
        """Grow the array and then its filesystem, and return the result message.

        `sizes` is the result of `measure`. Raises KitError, OSError and CommandFailed.
        """
        if sizes.is_complete:
            return sizes.whole_disk_message
        before, filesystem, interrupted = sizes.array, sizes.filesystem, sizes.interrupted
        if sizes.has_room or interrupted:
            for controller in self._source.controllers.values():
                await self._refresh_leg_size(controller)
        async with self._source.bitmap_lock:
            self.require_in_sync()
            size_bytes = await self._array.max_size_bytes()
            if size_bytes - before.size_bytes >= _MIN_GROWTH_BYTES:
                await self._array.grow(self._source.preferred_chunk_bytes(size_bytes))
            # md may have no record that the region after the filesystem's end was never resynced.
            if interrupted:
                await self._array.resync_from(sizes.covered_bytes)
        state = await self._wait_for_resync(report_progress)
        self.require_in_sync()
        if state.size_bytes != before.size_bytes:
            result = f"the mirror grew from {before.size_bytes} to {state.size_bytes} bytes"
        elif interrupted:
            result = f"the mirror had already grown to {state.size_bytes} bytes"
        elif sizes.has_room:
            return (
                f"the mirror did not grow and still has {state.size_bytes} bytes; "
                "to grow it, enlarge every node's disk first"
            )
        else:
            return sizes.whole_disk_message
        if filesystem is None:
            return f"{result}; no filesystem was grown, because no xfs or ext4 filesystem is mounted from it"
        await filesystem.grow()
        return f"{result}; the {filesystem.mount.type} filesystem on {filesystem.mount.mount_point} was grown"

    async def _wait_for_resync(self, report_progress: ProgressCallback) -> ArrayState:
        """Wait for the resync to finish, and return the array's state. Raise KitError if it stalls."""
        await asyncio.sleep(_POLL_INTERVAL_S)  # md starts the resync after a short delay.
        done_bytes, advanced_at = None, time.monotonic()
        while (state := await self._state()).sync_action not in {IDLE, SWEEP}:
            if state.sync_done_bytes != done_bytes:
                done_bytes, advanced_at = state.sync_done_bytes, time.monotonic()
            elif time.monotonic() - advanced_at > _STALL_TIMEOUT_S:
                raise self._refusal(
                    f"the resync of the new region has not advanced for {_STALL_TIMEOUT_S:g} s (md reports "
                    f"{state.sync_action}); check the disks, then repeat the command"
                )
            if state.sync_action == FROZEN:
                # A leg controller holds this lock for as long as it needs the array to be frozen.
                async with self._source.bitmap_lock:
                    await self._array.thaw()
            report_progress(100 * state.sync_fraction)
            await asyncio.sleep(_POLL_INTERVAL_S)
        return state

    async def _refresh_leg_size(self, controller: LegController) -> None:
        """Replace a target's connection, so that the kernel sees the new size of its disk.

        An established NBD connection keeps the size that the disk had when the connection was made.
        """
        controller.request_new_connection()
        try:
            async with asyncio.timeout(_RECONNECT_TIMEOUT_S):
                while controller.needs_new_connection or controller.must_reattach or not controller.in_sync:  # noqa: ASYNC110 (the kernel sends no event)
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            detail = f": {controller.last_error}" if controller.last_error else ""
            raise self._refusal(
                f"{controller.node} was not back in sync within "
                f"{_RECONNECT_TIMEOUT_S:g} s of reconnecting{detail}"
            ) from None

    async def _state(self) -> ArrayState:
        state = await self._array.state()
        if state is None:
            raise self._refusal("the mirror was stopped while the command was running")
        return state

    def _refusal(self, reason: str) -> KitError:
        return KitError(self._tag, "grow", reason)
