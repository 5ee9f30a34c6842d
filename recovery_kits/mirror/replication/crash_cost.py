"""Estimates how much data a resync would copy if the source crashed now."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from agent.system.blocking import BlockingRunner
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.leg import DeviceReader, Leg, read_leg
from recovery_kits.mirror.md.sysfs import IDLE
from recovery_kits.mirror.spec import MirrorSpec

_POLL_INTERVAL_S = 5.0  # md clears its bits at this interval.
_READ_TIMEOUT_S = 5.0


class CrashCost:
    """The source's background task that counts the bits on the local disk, where a hot page is all ones."""

    def __init__(self, spec: MirrorSpec, array: Array) -> None:
        self._spec = spec
        self._array = array
        self._reader = BlockingRunner(f"the bitmap on the disk of {spec.tag}", timeout_s=_READ_TIMEOUT_S)
        self._requests = 0  # the array's request counter at the last poll
        self.resync_bytes: int | None = None  # None if the amount is unknown

    async def run(self, read_state: Callable[[], ArrayState | None]) -> None:
        """Keep `resync_bytes` up to date until cancelled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            state = read_state()
            try:
                self.resync_bytes = None if state is None else await self._measure(state)
            except OSError:  # The kit's `quick_check` reports a failed disk.
                self.resync_bytes = None

    async def _measure(self, state: ArrayState) -> int | None:
        if self._spec.mode == "async":  # A crash loses the record of the unsent writes (see unsent.py).
            return state.size_bytes
        previous = self._requests
        self._requests = (await self._array.traffic()).requests
        if self.resync_bytes == 0 and self._requests == previous and state.sync_action == IDLE:
            return 0
        leg = await read_leg(DeviceReader(Path(self._array.disk), self._reader))
        if not isinstance(leg, Leg) or leg.bitmap is None:
            return None
        return min(len(leg.bitmap.dirty) * leg.bitmap.header.chunk_bytes, state.size_bytes)
