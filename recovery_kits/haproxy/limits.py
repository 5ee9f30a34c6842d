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

from collections.abc import Iterator
from dataclasses import dataclass, replace

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.latency import BackendCounters, window_start
from recovery_kits.haproxy.members import BackendStats, PoolStats

INITIAL_LIMIT = 10
_ADJUST_INTERVAL_S, _SLOW_START_INTERVAL_S = (
    5.0,
    1.0,
)  # Time between adjustments, after and during slow start.
_MAX_LIMIT = 10_000
_OVERLOAD_RATIO = 1.5  # A backend is overloaded if its response time exceeds this multiple of the baseline.
_BASELINE_TTL_S = 600.0  # The baseline is measured again after this time.
_PROBE_FRACTION = 0.5  # An overloaded backend is expected to respond faster at this fraction of its limit.
_IMPROVEMENT_RATIO = (
    0.75  # A lower limit has helped if the response time fell to this fraction of its previous value.
)


@dataclass(frozen=True)
class ConcurrencyLimit:
    """The concurrency limit of one backend, with the state of the algorithm that adapts it."""

    max_concurrent: int = INITIAL_LIMIT
    past_slow_start: bool = False  # True once slow start has ended.
    baseline_ms: float | None = None  # The shortest recent response time.
    baseline_at_s: float = 0.0  # When the baseline was measured, in monotonic seconds.
    decrease_start: tuple[int, float] | None = (
        None  # The limit and response time (ms) when the decrease began.
    )
    limit_before_probe: int | None = (
        None  # The limit to return to, while a lower one is used to measure the baseline.
    )

    @property
    def adjust_interval_s(self) -> float:
        """Return the minimum time until the next adjustment of the limit, in seconds."""
        return _ADJUST_INTERVAL_S if self.past_slow_start else _SLOW_START_INTERVAL_S


def adapt(limit: ConcurrencyLimit, response_ms: float, now_s: float, *, saturated: bool) -> ConcurrencyLimit:
    """Return a backend's next concurrency limit, given its mean response time since the last adjustment.

    `saturated` means that requests were queued during that period, so the limit was reached.
    """
    if limit.limit_before_probe is not None:
        return ConcurrencyLimit(
            limit.limit_before_probe, past_slow_start=True, baseline_ms=response_ms, baseline_at_s=now_s
        )
    baseline_expired = now_s - limit.baseline_at_s >= _BASELINE_TTL_S
    if limit.baseline_ms is None or response_ms <= limit.baseline_ms or (baseline_expired and not saturated):
        limit = replace(limit, baseline_ms=response_ms, baseline_at_s=now_s)
    elif baseline_expired:
        return ConcurrencyLimit(
            max(1, int(limit.max_concurrent * _PROBE_FRACTION)),
            past_slow_start=True,
            limit_before_probe=limit.max_concurrent,
        )
    if not saturated:
        return limit
    if response_ms > _OVERLOAD_RATIO * (limit.baseline_ms or response_ms):
        return _decrease(limit, response_ms, now_s)
    increased = min(
        _MAX_LIMIT, limit.max_concurrent + 1 if limit.past_slow_start else 2 * limit.max_concurrent
    )
    return replace(limit, max_concurrent=increased, decrease_start=None)


def _decrease(limit: ConcurrencyLimit, response_ms: float, now_s: float) -> ConcurrencyLimit:
    """Decrease the limit of an overloaded backend by 10 %.

    If the limit has already been halved without a sufficient gain in response time, undo that decrease and
    take the current response time as the new baseline.
    """
    original_limit, original_ms = start = limit.decrease_start or (limit.max_concurrent, response_ms)
    if limit.max_concurrent <= max(1, original_limit * _PROBE_FRACTION):
        if response_ms > original_ms * _IMPROVEMENT_RATIO:
            return ConcurrencyLimit(
                original_limit, baseline_ms=response_ms, baseline_at_s=now_s
            )  # Slow start begins again.
        start = limit.max_concurrent, response_ms
    return replace(
        limit,
        max_concurrent=max(1, limit.max_concurrent * 9 // 10),
        past_slow_start=True,
        decrease_start=start,
    )


def _initial_limit(backend: BackendStats) -> ConcurrencyLimit:
    """Return a backend's initial limit, adopting any limit that the agent's previous run set in HAProxy."""
    return ConcurrencyLimit(
        backend.at_once or INITIAL_LIMIT, past_slow_start=backend.at_once not in {0, INITIAL_LIMIT}
    )


@dataclass
class _BackendWindow:
    """The measurement window and the current concurrency limit of one backend."""

    start_counters: BackendCounters  # HAProxy's counters at the start of the window.
    started_s: float  # The start of the window, in monotonic seconds.
    limit: ConcurrencyLimit
    saturated: bool = False  # Whether requests were queued at any poll in the window.

    def update(self, backend: BackendStats, now_s: float, *, saturated: bool) -> None:
        """Record one poll of the backend, and adapt its limit once there is enough data."""
        counters = BackendCounters.from_stats(backend)
        self.start_counters = window_start(self.start_counters, counters)
        self.saturated |= saturated or backend.waiting > 0
        if now_s - self.started_s >= self.limit.adjust_interval_s and counters.has_enough_since(
            self.start_counters
        ):
            self.limit = adapt(
                self.limit, counters.mean_response_ms(self.start_counters), now_s, saturated=self.saturated
            )
            self.start_counters, self.started_s, self.saturated = counters, now_s, False


class PoolLimits:
    """Adapts the concurrency limit of each backend in one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool.name
        self._windows: dict[str, _BackendWindow] = {}

    def commands(self, stats: PoolStats, now_s: float) -> Iterator[str]:
        """Update the limits from the pool's statistics, and yield the HAProxy commands that apply them.

        `now_s` must come from a monotonic clock.
        """
        self._windows = {
            backend.name: self._windows.get(backend.name)
            or _BackendWindow(BackendCounters.from_stats(backend), now_s, _initial_limit(backend))
            for backend in stats.members
        }
        for backend in stats.members:
            window = self._windows[backend.name]
            window.update(backend, now_s, saturated=stats.waiting > 0)
            if backend.at_once != window.limit.max_concurrent:
                yield f"set maxconn server {self._pool}/{backend.name} {window.limit.max_concurrent}"
