"""How each class of requests fares, from what HAProxy counts. Pure.

Keeps: people are told once that a class misses its goal, and only after five minutes of it.
Source: HAProxy 2.6, management guide, section 9.3, "show table".
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.request_classes import ClassTable
from recovery_kits.contract import PoolEvent
from recovery_kits.haproxy.requests import UNCLASSED

WINDOW_S = 300.0  # what "lately" is
_STEP_S = 10.0  # between two counts that are kept
_COUNTS = re.compile(r"key=(\S+) .*gpc0=(\d+) gpc1=(\d+) gpc2=(\d+)")


@dataclass(frozen=True)
class RequestCounts:
    """Of one class, since HAProxy's workers began."""

    requests: int = 0
    refused: int = 0  # at once, for a full queue
    in_time: int = 0  # answered within its goal


@dataclass(frozen=True)
class SeenClass:
    """One class, as HAProxy sees it."""

    name: str  # "": all requests that are in none
    importance: int | None
    goal_ms: int | None
    requests: int
    refused: int
    in_time: int
    lately_percent: int | None  # in time, of those that came lately; None: none came
    goal_percentile: int = ClassTable.goal_percentile
    is_late: bool = False  # it misses its goal


def read(told: str) -> Mapping[str, RequestCounts]:
    """From the answer to `show table`."""
    return {found[1]: RequestCounts(*map(int, found.groups()[1:])) for found in _COUNTS.finditer(told)}


class Fared:
    """Remembers what was counted a while ago."""

    def __init__(self) -> None:
        self._before = deque[tuple[float, Mapping[str, RequestCounts]]]()
        self._late = frozenset[str]()

    def see(self, pool: Pool, counts: Mapping[str, RequestCounts], at_s: float) -> Sequence[SeenClass]:
        """Each class, in the order of the file; `at_s` never goes back."""
        if self._before and _began_anew(self._before[-1][1], counts):
            self._before.clear()
        if not self._before or at_s - self._before[-1][0] >= _STEP_S:
            self._before.append((at_s, counts))
        while len(self._before) > 1 and at_s - self._before[1][0] >= WINDOW_S:
            self._before.popleft()
        _, before = self._before[0]
        settings = {each.name: each.settings for each in pool.classes}
        seen = [
            _class(name, about, counts.get(name, RequestCounts()), before.get(name, RequestCounts()))
            for name, about in {**settings, UNCLASSED: None}.items()
        ]
        return [replace(each, is_late=_misses(each)) for each in seen] if self._knows(at_s) else seen

    def _knows(self, at_s: float) -> bool:
        """Has it watched for long enough?"""
        return at_s - self._before[0][0] >= WINDOW_S

    def news(self, pool: str, classes: Sequence[SeenClass], at_s: float) -> Iterator[tuple[PoolEvent, str]]:
        """What people are told of what was just seen."""
        if not self._knows(at_s):
            return
        shares = {each.name: each.lately_percent for each in classes}
        late = frozenset(each.name for each in classes if each.is_late)
        before, self._late = self._late, late
        for name in sorted(late - before):
            requests = f"the last 5 minutes' requests of the class {name} for {pool}"
            yield "class-late", f"of {requests}, {shares[name]} % were answered in time"
        for name in sorted(before - late):
            yield "class-in-time", f"requests of the class {name} for {pool} are answered in time again"


def _began_anew(before: Mapping[str, RequestCounts], now: Mapping[str, RequestCounts]) -> bool:
    return any(now.get(name, RequestCounts()).requests < each.requests for name, each in before.items())


def _misses(seen: SeenClass) -> bool:
    share = seen.lately_percent
    return seen.goal_ms is not None and share is not None and share < seen.goal_percentile


def _class(name: str, settings: ClassTable | None, now: RequestCounts, before: RequestCounts) -> SeenClass:
    came = now.requests - before.requests
    return SeenClass(
        name="" if name == UNCLASSED else name,
        importance=None if settings is None else settings.importance,
        goal_ms=None if settings is None else settings.goal_ms,
        goal_percentile=(settings or ClassTable).goal_percentile,
        requests=now.requests,
        refused=now.refused,
        in_time=now.in_time,
        lately_percent=min(100, 100 * (now.in_time - before.in_time) // came) if came else None,
    )
