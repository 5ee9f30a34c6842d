"""Paces md's resync beside the application's I/O.

md has two behaviours on a busy array. Above `sync_speed_min` it yields: it waits for each 128 KiB, which uses
most of a small volume but only a few percent of a large one. Below that speed it keeps 2 MiB in flight, which
fills the queue of a small volume. No fixed minimum suits both, and a volume does not report its limits. The
pacer therefore alternates between yielding and short bursts, measures both, and derives the duty cycle.

Invariants:
- While the agent runs, a burst lasts one interval, and is followed by at least one interval of yielding.
- The operator's rate limit also applies to bursts.
- A comparison (`verify`) always yields, because no replica waits for it.

Source: md_do_sync in the kernel's drivers/md/md.c.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from statistics import fmean
from typing import NamedTuple

from recovery_kits.mirror.md.array import Array

# An interval consists of the time for the queues to fill or drain, and the measurement.
SETTLE_S, MEASURE_S = 0.5, 1.5
_BANDWIDTH_SHARE = 0.5  # Bursts raise the mean resync rate to this fraction of the rate during a burst.
_MAX_SLOWDOWN = 0.08  # the fraction of its requests that the application may lose to bursts
_HISTORY = 4  # the number of bursts that the estimates cover
# Where bursts do not help, a single one probes for a change after this many intervals, with backoff.
_MIN_PROBE_GAP, _MAX_PROBE_GAP = 8, 128


class Rates(NamedTuple):
    """The throughput of the resync and of the application during one interval."""

    resync_bytes_per_s: float
    requests_per_s: float


class DutyCycle:
    """The policy that chooses the intervals in which one resync bursts. It performs no I/O."""

    def __init__(self) -> None:
        self.burst = False  # the decision for the next interval
        self._yielding = Rates(0, 0)  # the most recent interval without a burst
        self._history = deque[tuple[Rates, Rates]](maxlen=_HISTORY)  # the rates before and during each burst
        self._credit = 0.0  # a token bucket, in which a burst costs 1
        self._probe_in, self._probe_gap = 0, _MIN_PROBE_GAP

    def record(self, rates: Rates) -> None:
        """Record the interval that has just ended, and set `burst` for the next one."""
        if self.burst:
            self._history.append((self._yielding, rates))
            self._probe_in = self._probe_gap
        else:
            self._yielding = rates
            self._probe_in -= 1
        self._credit += self._burst_fraction()
        if self.burst:
            self.burst = False
        elif self._credit >= 1:
            self.burst, self._credit = True, self._credit - 1
        elif self._probe_in <= 0:
            self.burst, self._credit = True, 0
            self._probe_gap = min(2 * self._probe_gap, _MAX_PROBE_GAP)

    def _burst_fraction(self) -> float:
        """Return the fraction of the time that the resync should spend in bursts."""
        if not self._history:
            return 0
        slow = self._yielding.resync_bytes_per_s
        fast = fmean(during.resync_bytes_per_s for _, during in self._history)
        if slow >= _BANDWIDTH_SHARE * fast:
            return 0
        wanted = (_BANDWIDTH_SHARE * fast - slow) / (fast - slow)
        usual = sum(before.requests_per_s for before, _ in self._history)
        lost = usual - sum(during.requests_per_s for _, during in self._history)
        return min(wanted, _MAX_SLOWDOWN * usual / lost) if lost > 0 else wanted


class ResyncPacer:
    """The only writer of the speed limits of a source's array."""

    def __init__(self, array: Array, limit: Callable[[], int], log: Callable[[str], None]) -> None:
        """Create the pacer. `limit` returns the operator's limit in bytes per second, or 0 for none."""
        self._array, self._limit, self._log = array, limit, log
        self._burst = False
        self._lock = asyncio.Lock()  # The minimum and the maximum must come from the same limit.

    async def apply(self) -> None:
        """Write the current speed limits to the array. Raises OSError."""
        async with self._lock:
            await self._array.set_speed_limit(self._limit() or None, burst=self._burst)

    async def run(self, is_resyncing: Callable[[], bool]) -> None:
        """Pace every resync until cancelled.

        Cancellation ends a burst. If the agent is killed instead, the burst lasts until the next `apply`.
        """
        reported = ""
        try:
            while True:
                try:
                    await self._end_burst()
                    await self._pace(is_resyncing)
                except OSError as error:
                    if str(error) != reported:
                        self._log(f"cannot adjust the resync rate, and will try again: {error}")
                    reported = str(error)
                await asyncio.sleep(SETTLE_S)
        finally:
            with suppress(OSError):  # The array has stopped, or the next source task resets its limits.
                async with asyncio.timeout(SETTLE_S):
                    await self._end_burst()

    async def _pace(self, is_resyncing: Callable[[], bool]) -> None:
        cycle = DutyCycle()
        while is_resyncing():
            if cycle.burst:
                self._burst = True
                await self.apply()
            cycle.record(await self._measure())
            await self._end_burst()

    async def _end_burst(self) -> None:
        if self._burst:
            async with self._lock:
                await self._array.set_speed_limit(self._limit() or None)
                self._burst = False

    async def _measure(self) -> Rates:
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(SETTLE_S)
        first, started_at = await self._array.traffic(), clock()
        await asyncio.sleep(MEASURE_S)
        last, seconds = await self._array.traffic(), clock() - started_at
        # The counters of a leg disappear when the leg is removed.
        copied = max(last.resync_bytes - first.resync_bytes, 0)
        return Rates(copied / seconds, (last.requests - first.requests) / seconds)
