"""`weights = "dynamic"`: a member that answers much more slowly than the others gets fewer new clients. Pure.

Keeps: a member is compared with the others at the same time, so what slows all of them changes nothing; each
gets something; a weight rises at most once a minute, so figures that vary move it seldom; an agent that
begins anew goes on with what HAProxy has.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.haproxy.latency import Counted, since
from recovery_kits.haproxy.members import SeenMember

EVERY_S = 20.0
FULL, LEAST, _STEP = 100, 10, 10  # percent of the weight in the file
_SLOW, _AS_OTHERS = 2.0, 1.5  # times as long as the others take
_RISES_AFTER_S = 60.0  # since its last change
_QUICK_MS = 10.0  # who takes as long is as good as anybody who is quicker
_MOST = 256  # HAProxy's


@dataclass(frozen=True)
class Weight:
    """Of one member."""

    percent: int = FULL
    since_s: float = float("-inf")


def weigh(weights: Mapping[str, Weight], took_ms: Mapping[str, float], at_s: float) -> dict[str, Weight]:
    """Each member's from now on, by how long answers took; nobody knows that of who isn't in `took_ms`."""
    if not took_ms:
        return dict(weights)
    usual_ms = max(_QUICK_MS, median_low(took_ms.values()))
    return {
        name: _next(each, took_ms[name] / usual_ms, at_s) if name in took_ms else each
        for name, each in weights.items()
    }


def _next(weight: Weight, slowness: float, at_s: float) -> Weight:
    now = weight.percent
    if slowness > _SLOW:
        now = max(LEAST, now // 2, min(now - _STEP, round(now * _SLOW / slowness)))
    elif slowness < _AS_OTHERS and at_s - weight.since_s >= _RISES_AFTER_S:
        now = min(FULL, now + _STEP)
    return weight if now == weight.percent else Weight(now, at_s)


def scale(pool: PoolTable) -> int:
    """How much greater HAProxy's weights are than the file's: it knows whole numbers only."""
    if pool.weights == "fixed":
        return 1
    return min(FULL, _MOST // max((each.weight for each in pool.each_member()), default=1))


class Weights:
    """Those of one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool, self._scale = pool.name, scale(pool.settings)
        self._file = {each.name: each.weight for each in pool.settings.each_member()}
        self._all: dict[str, Weight] = {}
        self._before: dict[str, Counted] = {}
        self._next_s = float("-inf")

    def orders(self, members: Sequence[SeenMember], at_s: float) -> Iterator[str]:
        """What HAProxy is told, as it sees them now; `at_s` never goes back."""
        counted = {each.name: Counted.of(each) for each in members}
        self._all = {each.name: self._all.get(each.name) or self._found(each) for each in members}
        self._before = {name: since(self._before.get(name), now) for name, now in counted.items()}
        if at_s >= self._next_s:
            self._next_s = at_s + EVERY_S
            known = {name for name, now in counted.items() if now.has_enough_since(self._before[name])}
            took_ms = {
                name: counted[name].took_ms(self._before[name])
                for name in known
                if not counted[name].errs_since(self._before[name])  # which may well be quick
            }
            self._all = weigh(self._all, took_ms, at_s)
            self._before |= {name: counted[name] for name in known}
        for each in members:
            wanted = max(1, round(self._most(each) * self._all[each.name].percent / FULL))  # 0: a drain
            if each.user_weight != wanted:
                yield f"set server {self._pool}/{each.name} weight {wanted}"

    def _most(self, member: SeenMember) -> int:
        return self._file.get(member.name, 1) * self._scale

    def _found(self, member: SeenMember) -> Weight:
        """What HAProxy has from the agent's earlier life, if it is that."""
        percent = round(member.user_weight * FULL / self._most(member))
        return Weight(percent if LEAST <= percent <= FULL else FULL)

    def shown(self, member: SeenMember) -> SeenMember:
        """As people know it."""
        percent = self._all.get(member.name, Weight()).percent
        return replace(member, weight=self._file.get(member.name, 1), weight_percent=percent)
