"""Evaluates HAProxy's counters for each request class against the class's response time goal, without I/O.

Invariant: a missed goal is reported once, and only on the basis of a full five-minute window.

Source: HAProxy 2.6, management guide, section 9.3, "show table".
"""

import re
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from agent.config.schema.balancer_pools import Pool
from agent.config.schema.request_classes import ClassTable
from recovery_kits.haproxy.requests import UNCLASSIFIED
from recovery_kits.sdk.tools import KitConditions

WINDOW_S = 300.0  # The length of the sliding window over which goals are evaluated.
_SAMPLE_INTERVAL_S = 10.0  # The minimum interval between stored samples of the counters.
_ENTRY, _COUNTER = re.compile(r"key=(\S+) (.*)"), re.compile(r"(gp[ct]\d)=(\d+)")
_COUNTERS = ("gpc0", "gpc1", "gpc2", "gpc3", "gpt0", "gpt1")  # In the order of the fields of `RequestCounts`.
_MODULUS = 1 << 32  # HAProxy's counters wrap around at this value.


@dataclass(frozen=True)
class RequestCounts:
    """HAProxy's counters for one request class, since HAProxy was last started or reloaded."""

    requests: int = 0
    refused: int = 0  # Requests rejected immediately because the queue was full.
    in_time: int = 0  # Requests answered within the class's response time goal.
    answered: int = 0  # Requests that a backend answered. The following sums cover only these.
    wait_ms: int = 0  # The sum of the times in the queue.
    service_ms: int = 0  # The sum of the times from leaving the queue until the response began.


@dataclass(frozen=True)
class ClassStats:
    """The settings and statistics of one request class. The field names appear in the API's pool reports."""

    name: str  # Empty for the requests that match no class.
    importance: int | None
    goal_ms: int | None
    requests: int
    refused: int
    in_time: int
    lately_percent: int | None  # The share of on-time requests in the window, or None if there were none.
    goal_percentile: int = ClassTable.goal_percentile
    is_late: bool = False  # Whether the class is missing its response time goal.
    wait_ms: int | None = None  # The mean queue time of the requests that were answered in the window.
    service_ms: int | None = None  # Their mean time from leaving the queue until the response began.


def parse_counts(output: str) -> Mapping[str, RequestCounts]:
    """Parse the output of HAProxy's `show table` command into the counters of each request class."""
    entries = {name: dict(_COUNTER.findall(columns)) for name, columns in _ENTRY.findall(output)}
    return {
        name: RequestCounts(*(int(values.get(counter, 0)) for counter in _COUNTERS))
        for name, values in entries.items()
    }


class ClassTracker:
    """Tracks the share of on-time requests of each request class over a sliding five-minute window."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, Mapping[str, RequestCounts]]]()

    def update(self, pool: Pool, counts: Mapping[str, RequestCounts], now_s: float) -> Sequence[ClassStats]:
        """Record the current counters, and return each request class's statistics in configuration order.

        The last entry covers the requests that match no class. `now_s` must come from a monotonic clock.
        """
        if self._samples and _were_reset(self._samples[-1][1], counts):
            self._samples.clear()
        if not self._samples or now_s - self._samples[-1][0] >= _SAMPLE_INTERVAL_S:
            self._samples.append((now_s, counts))
        while len(self._samples) > 1 and now_s - self._samples[1][0] >= WINDOW_S:
            self._samples.popleft()
        _, oldest = self._samples[0]
        settings = {request_class.name: request_class.settings for request_class in pool.classes}
        stats = [
            _class_stats(
                name, class_settings, counts.get(name, RequestCounts()), oldest.get(name, RequestCounts())
            )
            for name, class_settings in {**settings, UNCLASSIFIED: None}.items()
        ]
        return (
            [replace(class_stats, is_late=_misses_goal(class_stats)) for class_stats in stats]
            if self._has_full_window(now_s)
            else stats
        )

    def _has_full_window(self, now_s: float) -> bool:
        """Return whether the stored samples cover the whole five-minute window."""
        return now_s - self._samples[0][0] >= WINDOW_S

    def report(
        self, conditions: KitConditions, pool: str, classes: Sequence[ClassStats], now_s: float
    ) -> None:
        """Set a condition for each request class that misses its response time goal, and clear the others."""
        for stats in classes if self._has_full_window(now_s) else ():
            subject, name = f"{pool}/{stats.name}", f"Request class {stats.name} of {pool}"
            if stats.is_late:
                text = (
                    f"{name} is missing its response time goal: {stats.lately_percent} % of the class's "
                    "requests in the last 5 minutes were answered on time."
                )
                conditions.set("class-late", subject, text)
            else:
                conditions.clear("class-late", subject, f"{name} is meeting its response time goal again.")


def _were_reset(before: Mapping[str, RequestCounts], now: Mapping[str, RequestCounts]) -> bool:
    """Return whether a request counter has decreased, which means that HAProxy was restarted or reloaded."""
    return any(now.get(name, RequestCounts()).requests < counts.requests for name, counts in before.items())


def _misses_goal(stats: ClassStats) -> bool:
    share = stats.lately_percent
    return stats.goal_ms is not None and share is not None and share < stats.goal_percentile


def _class_stats(
    name: str, settings: ClassTable | None, now: RequestCounts, before: RequestCounts
) -> ClassStats:
    recent_requests = now.requests - before.requests
    return ClassStats(
        name="" if name == UNCLASSIFIED else name,
        importance=None if settings is None else settings.importance,
        goal_ms=None if settings is None else settings.goal_ms,
        goal_percentile=(settings or ClassTable).goal_percentile,
        requests=now.requests,
        refused=now.refused,
        in_time=now.in_time,
        lately_percent=min(100, 100 * (now.in_time - before.in_time) // recent_requests)
        if recent_requests
        else None,
        wait_ms=_mean_ms(now.wait_ms - before.wait_ms, now.answered - before.answered),
        service_ms=_mean_ms(now.service_ms - before.service_ms, now.answered - before.answered),
    )


def _mean_ms(increase_ms: int, requests: int) -> int | None:
    """Return the mean time per request, given the increase of a sum that may have wrapped around.

    A lost update can also lower the sum slightly, which counts as no increase.
    """
    signed_ms = (increase_ms + _MODULUS // 2) % _MODULUS - _MODULUS // 2
    return round(max(0, signed_ms) / requests) if requests > 0 else None
