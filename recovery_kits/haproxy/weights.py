"""Dynamic weights (`weights = "dynamic"`), which send fewer new clients to an unusually slow backend.

This module performs no I/O.

Invariants:
- A backend is compared with the pool's median for the same period, so a slowdown of all backends changes no
  weight.
- Every backend keeps a weight above zero.
- A weight increases at most once a minute, which limits oscillation when response times fluctuate.
- After a restart, the agent continues from the weights that are set in HAProxy.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.haproxy.latency import Counted, since
from recovery_kits.haproxy.members import SeenMember

EVERY_S = 20.0
FULL, LEAST, _STEP = 100, 10, 10  # Percentages of the configured weight.
# A weight falls above the first multiple of the pool's median response time, and recovers below the second.
_SLOW, _AS_OTHERS = 2.0, 1.5
_RISES_AFTER_S = 60.0  # The minimum time from a weight's last change to its next increase.
_QUICK_MS = 10.0  # The floor for the median, so that differences among very fast backends are ignored.
_MOST = 256  # The highest weight that HAProxy accepts.


@dataclass(frozen=True)
class Weight:
    """The dynamic weight of one backend, as a percentage of its configured weight."""

    percent: int = FULL
    since_s: float = float("-inf")  # The time of the last change, in monotonic seconds.


def weigh(weights: Mapping[str, Weight], took_ms: Mapping[str, float], at_s: float) -> dict[str, Weight]:
    """Return each backend's next dynamic weight, based on its response time relative to the pool's median.

    A backend that is missing from `response_ms` has no measurement and keeps its weight.
    """
    if not took_ms:
        return dict(weights)
    median_ms = max(_QUICK_MS, median_low(took_ms.values()))
    return {
        name: _next(weight, took_ms[name] / median_ms, at_s) if name in took_ms else weight
        for name, weight in weights.items()
    }


def _next(weight: Weight, slowness: float, at_s: float) -> Weight:
    """Return a backend's next weight. `slowness` is its response time as a multiple of the pool's median."""
    percent = weight.percent
    if slowness > _SLOW:
        percent = max(LEAST, percent // 2, min(percent - _STEP, round(percent * _SLOW / slowness)))
    elif slowness < _AS_OTHERS and at_s - weight.since_s >= _RISES_AFTER_S:
        percent = min(FULL, percent + _STEP)
    return weight if percent == weight.percent else Weight(percent, at_s)


def scale(pool: PoolTable) -> int:
    """Return the factor by which the pool's configured weights are multiplied in HAProxy.

    HAProxy accepts only integer weights, so dynamic weights need a larger range to express percentages.
    """
    if pool.weights == "fixed":
        return 1
    return min(FULL, _MOST // max((backend.weight for backend in pool.each_member()), default=1))


class Weights:
    """Adjusts the dynamic weights of the backends in one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool, self._scale = pool.name, scale(pool.settings)
        self._file = {backend.name: backend.weight for backend in pool.settings.each_member()}
        self._all: dict[str, Weight] = {}
        self._before: dict[str, Counted] = {}
        self._next_s = float("-inf")

    def orders(self, members: Sequence[SeenMember], at_s: float) -> Iterator[str]:
        """Update the weights from the backends' statistics, and yield the HAProxy commands that apply them.

        `now_s` must come from a monotonic clock.
        """
        counters = {backend.name: Counted.of(backend) for backend in members}
        self._all = {backend.name: self._all.get(backend.name) or self._found(backend) for backend in members}
        self._before = {name: since(self._before.get(name), current) for name, current in counters.items()}
        if at_s >= self._next_s:
            self._next_s = at_s + EVERY_S
            measured = {
                name for name, current in counters.items() if current.has_enough_since(self._before[name])
            }
            response_ms = {
                name: counters[name].took_ms(self._before[name])
                for name in measured
                # A failing backend may respond quickly, which must not increase its weight.
                if not counters[name].errs_since(self._before[name])
            }
            self._all = weigh(self._all, response_ms, at_s)
            self._before |= {name: counters[name] for name in measured}
        for backend in members:
            # The minimum is 1, because a weight of 0 would drain the backend.
            desired = max(1, round(self._most(backend) * self._all[backend.name].percent / FULL))
            if backend.user_weight != desired:
                yield f"set server {self._pool}/{backend.name} weight {desired}"

    def _most(self, member: SeenMember) -> int:
        return self._file.get(member.name, 1) * self._scale

    def _found(self, member: SeenMember) -> Weight:
        """Return a backend's initial weight, adopting the one in HAProxy if it is in the valid range."""
        percent = round(member.user_weight * FULL / self._most(member))
        return Weight(percent if LEAST <= percent <= FULL else FULL)

    def shown(self, member: SeenMember) -> SeenMember:
        """Return a backend's statistics for display, with its configured weight and dynamic percentage."""
        percent = self._all.get(member.name, Weight()).percent
        return replace(member, weight=self._file.get(member.name, 1), weight_percent=percent)
