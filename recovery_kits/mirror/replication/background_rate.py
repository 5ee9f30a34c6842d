"""Chooses the rate of an md pass for which nothing waits, so that it leaves room for the application.

Until a pass reaches its rate limit, md keeps 2 MiB in flight, and the application's writes queue behind that
data. A limit above the speed of a disk or a comm path would therefore delay every write. Neither reports its
speed, but the latency of a leg's requests is the time that the leg needs for the data in flight.

Invariants:
- The rate at most doubles, and only as far as every leg has carried data, because any idle leg seems fast.
- The rate never reaches 0, so that the pass notices when a leg has become faster.

Source: md_do_sync in the kernel's drivers/md/md.c, and RESYNC_DEPTH in drivers/md/raid1.c.
"""

from collections.abc import Mapping

from agent.core.ids import Instant
from recovery_kits.mirror.md.geometry import MIB
from recovery_kits.mirror.md.superblock import SECTOR
from recovery_kits.mirror.nbd.io_stats import IoCounters

MAX_BYTES_PER_S = 32 * MIB  # a quarter of the default throughput of a gp3 volume
MIN_BYTES_PER_S = MIB // 8
_INITIAL_BYTES_PER_S = 2 * MIB
_SHARE_BYTES = MIB // 2  # a quarter of the data in flight


class BackgroundRate:
    """The rate limit of one pass: a quarter to a half of its slowest leg's speed. It performs no I/O."""

    def __init__(self) -> None:
        self.bytes_per_s = _INITIAL_BYTES_PER_S
        self._read_at = Instant(0)
        self._legs: Mapping[str, IoCounters] = {}

    def update(self, now: Instant, legs: Mapping[str, IoCounters]) -> None:
        """Adjust the rate to a new reading of each leg's counters."""
        elapsed_ms = max(now - self._read_at, 1)
        rates = [self._rate_for(self._legs.get(name, leg), leg, elapsed_ms) for name, leg in legs.items()]
        self.bytes_per_s = min(max(min(rates, default=0), MIN_BYTES_PER_S), MAX_BYTES_PER_S)
        self._read_at = now
        self._legs = legs

    def _rate_for(self, before: IoCounters, after: IoCounters, elapsed_ms: int) -> int:
        """Return the rate that one leg allows."""
        completed = after.completed - before.completed
        if completed <= 0:  # The counters start again if the device is replaced.
            return self.bytes_per_s
        carried_bytes_per_s = (after.sectors - before.sectors) * SECTOR * 1_000 // elapsed_ms
        waited_ms = max(after.waited_ms - before.waited_ms, 1)
        raised = max(self.bytes_per_s, 2 * min(self.bytes_per_s, carried_bytes_per_s))
        return min(raised, _SHARE_BYTES * 1_000 * completed // waited_ms)
