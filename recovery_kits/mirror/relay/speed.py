"""How quick a relay's target has been, and so how much the relay takes ahead of it and sends at a time.

A backlog that is older than its bound holds all writes until nearly all of it is sent; a large epoch holds
them until its end. Either looks like a target that hangs, which is dropped, and a full copy to it would never
end. So both follow the target's speed. One that becomes much slower at once is still dropped.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

from recovery_kits.mirror.relay.backlog import Bound

_EPOCH_MS = 500  # what one may take: half of the balanced preset's patience with a leg that is copied to
_WRITING_MS = 150  # and at least so long beyond its flush: a smaller epoch would hardly be quicker
_EPOCHS = 8  # at least so many fit in the bound
_SLOWEST_BYTES_PER_MS, _FIRST_BYTES_PER_MS, _FIRST_FLUSH_MS = 1_000, 2_000, 10
_FLUSHES = 9  # so many are remembered: one pause says nothing of the next
_SLOW_FLUSHES = 3  # so many must all be slow before epochs take longer: full ones never correct that


class Speed:
    """Of one connection. The bound itself is `Backlog`'s to keep."""

    def __init__(self, bound: Bound) -> None:
        self._largest_epoch_bytes = bound.most_bytes // _EPOCHS
        self._ahead_ms = max(bound.within_ms // 2, _EPOCH_MS)
        self._bytes_per_ms, self._flush_ms = _FIRST_BYTES_PER_MS, _FIRST_FLUSH_MS
        self._flushes_ms = deque[int](maxlen=_FLUSHES)

    @property
    def epoch_bytes(self) -> int:
        """An epoch without a flush ends there."""
        flush_ms = min(self._flushes_ms) if len(self._flushes_ms) >= _SLOW_FLUSHES else 0
        takes_ms = max(_EPOCH_MS, flush_ms + _WRITING_MS)
        return min(self._bytes_per_ms * takes_ms, self._largest_epoch_bytes)

    def keeps_up(self, size_bytes: int, flushes: int) -> bool:
        """Whether it writes such a backlog well within the bound's time."""
        return size_bytes // self._bytes_per_ms + flushes * self._flush_ms <= self._ahead_ms

    def confirmed(self, size_bytes: int, took_ms: int) -> None:
        """It has made an epoch durable. A full one tells its rate, a smaller one what a flush takes."""
        seen = max(size_bytes // max(took_ms, 1), _SLOWEST_BYTES_PER_MS)
        if size_bytes >= self.epoch_bytes:
            self._bytes_per_ms = seen
            return
        self._bytes_per_ms = max(self._bytes_per_ms, seen)
        if (writing_ms := size_bytes // self._bytes_per_ms) <= took_ms // 2:  # else the rate's error hides it
            self._flushes_ms.append(took_ms - writing_ms)
            self._flush_ms = median_low(self._flushes_ms)
