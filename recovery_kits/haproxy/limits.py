"""Adaptive concurrency limits for `max_concurrent_requests = "auto"`, based on each backend's response time.

The algorithm resembles TCP congestion control. The limit doubles until responses become slow (slow start).
After that it increases by one or decreases by 10 % (AIMD). This module performs no I/O.

Invariants:
- A limit keeps decreasing only while that shortens the response time, so a backend that is slow for another
  reason is not throttled.
- The baseline is the backend's shortest response time of the last ten minutes. If it expires under constant
  load, the limit is halved briefly to measure it again, so that a response time under load does not become
  the baseline.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.latency import Counted, since
from recovery_kits.haproxy.members import SeenMember, SeenPool

FIRST = 10
_EVERY_S, _AT_FIRST_EVERY_S = 5.0, 1.0  # Time between adjustments, after and during slow start.
_MOST = 10_000
_SLOW = 1.5  # A backend is overloaded if its response time exceeds this multiple of the baseline.
_LATELY_S = 600.0  # The baseline is measured again after this time.
_TRIED = 0.5  # An overloaded backend is expected to respond faster at this fraction of its limit.
_HELPED = 0.75  # A lower limit has helped if the response time fell to this fraction of its previous value.


@dataclass(frozen=True)
class Limit:
    """The concurrency limit of one backend, with the state of the algorithm that adapts it."""

    at_once: int = FIRST
    is_found: bool = False  # True once slow start has ended.
    quickest_ms: float | None = None  # The shortest recent response time.
    quickest_s: float = 0.0  # When the baseline was measured, in monotonic seconds.
    fell_from: tuple[int, float] | None = None  # The limit and response time (ms) when the decrease began.
    usually: int | None = None  # The limit to return to, while a lower one is used to measure the baseline.

    @property
    def holds_s(self) -> float:
        """Return the minimum time until the next adjustment of the limit, in seconds."""
        return _EVERY_S if self.is_found else _AT_FIRST_EVERY_S


def adapt(limit: Limit, took_ms: float, at_s: float, *, waits: bool) -> Limit:
    """Return a backend's next concurrency limit, given its mean response time since the last adjustment.

    `saturated` means that requests were queued during that period, so the limit was reached.
    """
    if limit.usually is not None:
        return Limit(limit.usually, is_found=True, quickest_ms=took_ms, quickest_s=at_s)
    baseline_expired = at_s - limit.quickest_s >= _LATELY_S
    if limit.quickest_ms is None or took_ms <= limit.quickest_ms or (baseline_expired and not waits):
        limit = replace(limit, quickest_ms=took_ms, quickest_s=at_s)
    elif baseline_expired:
        return Limit(max(1, int(limit.at_once * _TRIED)), is_found=True, usually=limit.at_once)
    if not waits:
        return limit
    if took_ms > _SLOW * (limit.quickest_ms or took_ms):
        return _fall(limit, took_ms, at_s)
    increased = min(_MOST, limit.at_once + 1 if limit.is_found else 2 * limit.at_once)
    return replace(limit, at_once=increased, fell_from=None)


def _fall(limit: Limit, took_ms: float, at_s: float) -> Limit:
    """Decrease the limit of an overloaded backend by 10 %.

    If the limit has already been halved without a sufficient gain in response time, undo that decrease and
    take the current response time as the new baseline.
    """
    original_limit, original_ms = start = limit.fell_from or (limit.at_once, took_ms)
    if limit.at_once <= max(1, original_limit * _TRIED):
        if took_ms > original_ms * _HELPED:
            return Limit(original_limit, quickest_ms=took_ms, quickest_s=at_s)  # Slow start begins again.
        start = limit.at_once, took_ms
    return replace(limit, at_once=max(1, limit.at_once * 9 // 10), is_found=True, fell_from=start)


def _found(member: SeenMember) -> Limit:
    """Return a backend's initial limit, adopting any limit that the agent's previous run set in HAProxy."""
    return Limit(member.at_once or FIRST, is_found=member.at_once not in {0, FIRST})


@dataclass
class _Watched:
    """The measurement window and the current concurrency limit of one backend."""

    begun: Counted  # HAProxy's counters at the start of the window.
    at_s: float  # The start of the window, in monotonic seconds.
    limit: Limit
    waits: bool = False  # Whether requests were queued at any poll in the window.

    def look(self, seen: SeenMember, at_s: float, *, waits: bool) -> None:
        """Record one poll of the backend, and adapt its limit once there is enough data."""
        counters = Counted.of(seen)
        self.begun = since(self.begun, counters)
        self.waits |= waits or seen.waiting > 0
        if at_s - self.at_s >= self.limit.holds_s and counters.has_enough_since(self.begun):
            self.limit = adapt(self.limit, counters.took_ms(self.begun), at_s, waits=self.waits)
            self.begun, self.at_s, self.waits = counters, at_s, False


class PoolLimits:
    """Adapts the concurrency limit of each backend in one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool.name
        self._all: dict[str, _Watched] = {}

    def orders(self, seen: SeenPool, at_s: float) -> Iterator[str]:
        """Update the limits from the pool's statistics, and yield the HAProxy commands that apply them.

        `now_s` must come from a monotonic clock.
        """
        self._all = {
            backend.name: self._all.get(backend.name) or _Watched(Counted.of(backend), at_s, _found(backend))
            for backend in seen.members
        }
        for backend in seen.members:
            window = self._all[backend.name]
            window.look(backend, at_s, waits=seen.waiting > 0)
            if backend.at_once != window.limit.at_once:
                yield f"set maxconn server {self._pool}/{backend.name} {window.limit.at_once}"
