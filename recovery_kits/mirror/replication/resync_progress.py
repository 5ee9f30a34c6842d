"""Estimates the progress of a leg's resync.

md updates its position in the array only occasionally, at worst after each sixteenth of the array. Between
two updates, the progress is estimated from md's speed. md skips clean chunks, so the position is converted
into the number of bytes that remain to be copied.

Source: md_do_sync and sync_completed_show in the kernel's drivers/md/md.c.
"""

from dataclasses import dataclass
from typing import Any

from agent.core.ids import Instant
from recovery_kits.mirror.md.chunks import Chunks

FULL, UNION = "full", "union"
_STEP = 1 / 16  # The largest fraction of the array between two position updates.


@dataclass(frozen=True)
class Resync:
    """The summary of a completed resync, as shown in the leg's status report."""

    kind: str  # FULL, or UNION for a resync of the chunks that are dirty in either side's bitmap.
    bytes: int
    seconds: float
    resumed: bool = False  # The resync started earlier; `bytes` and `seconds` cover only its last part.


class Extents:
    """The byte ranges of an md array that a resync has to copy."""

    def __init__(self, array_bytes: int, chunks: Chunks | None = None, chunk_bytes: int = 0) -> None:
        """Cover the given bitmap `chunks`, or the whole array if `chunks` is None."""
        self._bits, self._unit = (1, array_bytes or 1) if chunks is None else (chunks.bits, chunk_bytes)
        self.array_bytes = array_bytes
        self._beyond_end = self._count_from(array_bytes)

    def bytes_after(self, fraction: float) -> int:
        """Return the number of bytes to copy beyond the position `fraction` of the array, from 0 to 1."""
        return max(self._count_from(round(fraction * self.array_bytes)) - self._beyond_end, 0)

    def _count_from(self, position: int) -> int:
        chunk, inside = divmod(position, self._unit)
        rest = self._bits >> chunk
        return rest.bit_count() * self._unit - (rest & 1) * inside


class Progress:
    """The progress of one resync, from the time at which this agent started or discovered it."""

    def __init__(
        self, kind: str, extents: Extents, now: Instant, *, resumed: bool = False, start_fraction: float = 0.0
    ) -> None:
        """Track a resync of `extents` that is at the position `start_fraction` of the array, from 0 to 1."""
        self.kind, self._extents, self.resumed = kind, extents, resumed
        self._started_at = self._now = now
        self._bytes = extents.bytes_after(start_fraction)
        self._left, self._bytes_per_s = float(self._bytes), 0

    def update(self, now: Instant, fraction: float, bytes_per_s: int) -> None:
        """Update the estimate from md's last position, a `fraction` of the array, and md's speed."""
        estimate = self._left - bytes_per_s * (now - self._now) / 1_000
        at_least, at_most = self._extents.bytes_after(fraction + _STEP), self._extents.bytes_after(fraction)
        self._left = min(max(estimate, at_least), at_most, self._left)
        self._now, self._bytes_per_s = now, bytes_per_s

    def summary(self, now: Instant) -> Resync:
        """Return the summary of the resync, which has completed at `now`."""
        return Resync(self.kind, self._bytes, round((now - self._started_at) / 1_000, 1), self.resumed)

    def details(self) -> dict[str, Any]:
        """Return the progress fields of `LegDetails`.

        A resumed full resync continues from its earlier percentage.
        """
        total = self._extents.array_bytes if self.kind == FULL else self._extents.bytes_after(0)
        return {
            "percent": round(100 * (1 - self._left / total), 1) if total else 100.0,
            "bytes_left": round(self._left),
            "rate_bytes_per_s": self._bytes_per_s,
            "seconds_left": round(self._left / self._bytes_per_s, 1) if self._bytes_per_s else None,
        }
