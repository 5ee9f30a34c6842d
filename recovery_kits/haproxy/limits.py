"""`requests_at_once = "auto"`: how many requests a member gets at once, by how long it takes to answer. Pure.

As TCP finds its window: the limit doubles until answers get slow, then grows by one and falls by a tenth.

Keeps:
- a limit falls only as long as answers get quicker by it: what is slow for another reason isn't throttled;
- how quick a member can be is known from the last ten minutes: under constant load it gets less for a moment
  then, so that no slower standard takes the place of the true one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from agent.config.schema.balancer_pools import Pool
from recovery_kits.haproxy.latency import Counted, since
from recovery_kits.haproxy.members import SeenMember, SeenPool

FIRST = 10
_EVERY_S, _AT_FIRST_EVERY_S = 5.0, 1.0
_MOST = 10_000
_SLOW = 1.5  # times as long as at its quickest
_LATELY_S = 600.0
_TRIED = 0.5  # of a limit: then answers are quicker if it matters
_HELPED = 0.75  # of the time that they took there


@dataclass(frozen=True)
class Limit:
    """Of one member."""

    at_once: int = FIRST
    is_found: bool = False  # it was slow once
    quickest_ms: float | None = None
    quickest_s: float = 0.0  # when that was
    fell_from: tuple[int, float] | None = None  # the limit, and how long answers took by it
    usually: int | None = None  # the limit, while a lower one shows how quick the member can be

    @property
    def holds_s(self) -> float:
        """Until the next decision."""
        return _EVERY_S if self.is_found else _AT_FIRST_EVERY_S


def adapt(limit: Limit, took_ms: float, at_s: float, *, waits: bool) -> Limit:
    """The limit from now on. `took_ms`: an answer. `waits`: requests did, so the limit was reached."""
    if limit.usually is not None:
        return Limit(limit.usually, is_found=True, quickest_ms=took_ms, quickest_s=at_s)
    is_old = at_s - limit.quickest_s >= _LATELY_S
    if limit.quickest_ms is None or took_ms <= limit.quickest_ms or (is_old and not waits):
        limit = replace(limit, quickest_ms=took_ms, quickest_s=at_s)
    elif is_old:
        return Limit(max(1, int(limit.at_once * _TRIED)), is_found=True, usually=limit.at_once)
    if not waits:
        return limit
    if took_ms > _SLOW * (limit.quickest_ms or took_ms):
        return _fall(limit, took_ms, at_s)
    more = min(_MOST, limit.at_once + 1 if limit.is_found else 2 * limit.at_once)
    return replace(limit, at_once=more, fell_from=None)


def _fall(limit: Limit, took_ms: float, at_s: float) -> Limit:
    before, took_before_ms = begun = limit.fell_from or (limit.at_once, took_ms)
    if limit.at_once <= max(1, before * _TRIED):
        if took_ms > took_before_ms * _HELPED:
            return Limit(before, quickest_ms=took_ms, quickest_s=at_s)  # and begins anew
        begun = limit.at_once, took_ms
    return replace(limit, at_once=max(1, limit.at_once * 9 // 10), is_found=True, fell_from=begun)


def _found(member: SeenMember) -> Limit:
    """What HAProxy has from the agent's earlier life."""
    return Limit(member.at_once or FIRST, is_found=member.at_once not in {0, FIRST})


@dataclass
class _Watched:
    """One member."""

    begun: Counted
    at_s: float
    limit: Limit
    waits: bool = False

    def look(self, seen: SeenMember, at_s: float, *, waits: bool) -> None:
        now = Counted.of(seen)
        self.begun = since(self.begun, now)
        self.waits |= waits or seen.waiting > 0
        if at_s - self.at_s >= self.limit.holds_s and now.has_enough_since(self.begun):
            self.limit = adapt(self.limit, now.took_ms(self.begun), at_s, waits=self.waits)
            self.begun, self.at_s, self.waits = now, at_s, False


class PoolLimits:
    """Those of one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool.name
        self._all: dict[str, _Watched] = {}

    def orders(self, seen: SeenPool, at_s: float) -> Iterator[str]:
        """What HAProxy is told, as it sees the pool now; `at_s` never goes back."""
        self._all = {
            each.name: self._all.get(each.name) or _Watched(Counted.of(each), at_s, _found(each))
            for each in seen.members
        }
        for each in seen.members:
            watched = self._all[each.name]
            watched.look(each, at_s, waits=seen.waiting > 0)
            if each.at_once != watched.limit.at_once:
                yield f"set maxconn server {self._pool}/{each.name} {watched.limit.at_once}"
