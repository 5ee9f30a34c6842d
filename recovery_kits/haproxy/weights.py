"""Dynamic weights (`weights = "dynamic"`), which send fewer new clients to an unusually slow backend.

This module performs no I/O.

Invariants:
- A backend is compared with the pool's median for the same period, so a slowdown of all backends changes no
  weight.
- Every backend keeps a weight above zero.
- A weight increases at most once a minute, which limits oscillation when response times fluctuate.
- After a restart, the agent continues from the weights that are set in HAProxy.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.haproxy.latency import BackendCounters, window_start
from recovery_kits.haproxy.members import BackendStats

ADJUST_INTERVAL_S = 20.0
FULL_PERCENT, MIN_PERCENT, _STEP_PERCENT = 100, 10, 10  # Percentages of the configured weight.
# A weight falls above the first multiple of the pool's median response time, and recovers below the second.
_SLOW_RATIO, _RECOVERED_RATIO = 2.0, 1.5
_INCREASE_DELAY_S = 60.0  # The minimum time from a weight's last change to its next increase.
_MIN_MEDIAN_MS = 10.0  # The floor for the median, so that differences among very fast backends are ignored.
_MAX_WEIGHT = 256  # The highest weight that HAProxy accepts.


@dataclass(frozen=True)
class Weight:
    """The dynamic weight of one backend, as a percentage of its configured weight."""

    percent: int = FULL_PERCENT
    changed_at_s: float = float("-inf")  # The time of the last change, in monotonic seconds.


def adjust_weights(
    weights: Mapping[str, Weight], response_ms: Mapping[str, float], now_s: float
) -> dict[str, Weight]:
    """Return each backend's next dynamic weight, based on its response time relative to the pool's median.

    A backend that is missing from `response_ms` has no measurement and keeps its weight.
    """
    if not response_ms:
        return dict(weights)
    median_ms = max(_MIN_MEDIAN_MS, median_low(response_ms.values()))
    return {
        name: _next_weight(weight, response_ms[name] / median_ms, now_s) if name in response_ms else weight
        for name, weight in weights.items()
    }


def _next_weight(weight: Weight, slowness: float, now_s: float) -> Weight:
    """Return a backend's next weight. `slowness` is its response time as a multiple of the pool's median."""
    percent = weight.percent
    if slowness > _SLOW_RATIO:
        percent = max(
            MIN_PERCENT, percent // 2, min(percent - _STEP_PERCENT, round(percent * _SLOW_RATIO / slowness))
        )
    elif slowness < _RECOVERED_RATIO and now_s - weight.changed_at_s >= _INCREASE_DELAY_S:
        percent = min(FULL_PERCENT, percent + _STEP_PERCENT)
    return weight if percent == weight.percent else Weight(percent, now_s)


def weight_scale(pool: PoolTable) -> int:
    """Return the factor by which the pool's configured weights are multiplied in HAProxy.

    HAProxy accepts only integer weights, so dynamic weights need a larger range to express percentages.
    """
    if pool.weights == "fixed":
        return 1
    return min(
        FULL_PERCENT, _MAX_WEIGHT // max((backend.weight for backend in pool.each_member()), default=1)
    )


class PoolWeights:
    """Adjusts the dynamic weights of the backends in one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool, self._scale = pool.name, weight_scale(pool.settings)
        self._configured = {backend.name: backend.weight for backend in pool.settings.each_member()}
        self._weights: dict[str, Weight] = {}
        self._window_starts: dict[str, BackendCounters] = {}
        self._next_adjustment_s = float("-inf")

    def commands(self, backends: Sequence[BackendStats], now_s: float) -> Iterator[str]:
        """Update the weights from the backends' statistics, and yield the HAProxy commands that apply them.

        `now_s` must come from a monotonic clock.
        """
        counters = {backend.name: BackendCounters.from_stats(backend) for backend in backends}
        self._weights = {
            backend.name: self._weights.get(backend.name) or self._initial_weight(backend)
            for backend in backends
        }
        self._window_starts = {
            name: window_start(self._window_starts.get(name), current) for name, current in counters.items()
        }
        if now_s >= self._next_adjustment_s:
            self._next_adjustment_s = now_s + ADJUST_INTERVAL_S
            measured = {
                name
                for name, current in counters.items()
                if current.has_enough_since(self._window_starts[name])
            }
            response_ms = {
                name: counters[name].mean_response_ms(self._window_starts[name])
                for name in measured
                # A failing backend may respond quickly, which must not increase its weight.
                if not counters[name].is_failing_since(self._window_starts[name])
            }
            self._weights = adjust_weights(self._weights, response_ms, now_s)
            self._window_starts |= {name: counters[name] for name in measured}
        for backend in backends:
            # The minimum is 1, because a weight of 0 would drain the backend.
            desired = max(
                1, round(self._full_weight(backend) * self._weights[backend.name].percent / FULL_PERCENT)
            )
            if backend.user_weight != desired:
                yield f"set server {self._pool}/{backend.name} weight {desired}"

    def _full_weight(self, backend: BackendStats) -> int:
        return self._configured.get(backend.name, 1) * self._scale

    def _initial_weight(self, backend: BackendStats) -> Weight:
        """Return a backend's initial weight, adopting the one in HAProxy if it is in the valid range."""
        percent = round(backend.user_weight * FULL_PERCENT / self._full_weight(backend))
        return Weight(percent if MIN_PERCENT <= percent <= FULL_PERCENT else FULL_PERCENT)

    def for_display(self, backend: BackendStats) -> BackendStats:
        """Return a backend's statistics for display, with its configured weight and dynamic percentage."""
        percent = self._weights.get(backend.name, Weight()).percent
        return replace(backend, weight=self._configured.get(backend.name, 1), weight_percent=percent)
