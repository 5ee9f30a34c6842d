"""Which of the cluster's events are asked for, and in which order they are told.

Keeps: a node's own events stay in their order, whatever became of its clock; those of several nodes are put
together by time.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Annotated, Literal

import msgspec

from agent.api.reports import EventView, TimelineReport

LARGEST_LIMIT = 1_000  # events or timelines in one answer
SEVERITIES = ("info", "warning", "alarm")
CLOCKS_DIFFER_S = 0.1  # of synchronised machines: what came first on two nodes can't be told within it


class Wanted(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What is asked for."""

    since: float = 0.0  # seconds since the epoch
    until: float | None = None
    severity: Literal["info", "warning", "alarm"] = "info"  # at least
    of: str = ""  # a hierarchy, resource or node
    limit: Annotated[int, msgspec.Meta(ge=1, le=LARGEST_LIMIT)] = 100
    here: bool = False  # of the answering node alone
    after: str = ""  # HistoryReport.after of an earlier answer: only what came since

    def is_event(self, event: EventView, tags: Sequence[str] = ()) -> bool:
        """`tags`: the resources of the hierarchy that `of` names."""
        severities = SEVERITIES[SEVERITIES.index(self.severity) :]
        named = {event.hierarchy, event.tag, event.node, event.peer}
        return (
            self._is_time(event.time)
            and (event.severity in severities or event.severity not in SEVERITIES)
            and (not self.of or self.of in named or event.tag in tags)
        )

    def is_timeline(self, timeline: TimelineReport) -> bool:
        """Does it begin at such a time, and concern what is named?"""
        named = {timeline.hierarchy, timeline.node}
        return self._is_time(timeline.start_time) and (not self.of or self.of in named)

    def _is_time(self, at: float) -> bool:
        return self.since <= at and (self.until is None or at < self.until)


def merged(by_node: Mapping[str, Sequence[EventView]]) -> Iterator[EventView]:
    """All events by time."""

    def dated(events: Sequence[EventView]) -> Iterator[tuple[float, str, int, EventView]]:
        latest = accumulate((each.time for each in events), max)  # a clock that was set back
        return ((at, each.node, each.id, each) for at, each in zip(latest, events, strict=True))

    return (event for *_, event in heapq.merge(*map(dated, by_node.values())))


def write_places(ids: Mapping[str, int]) -> str:
    """The newest id told of each node, for `Wanted.after`."""
    return ",".join(f"{node}:{number}" for node, number in ids.items())


def read_places(text: str) -> dict[str, int]:
    """The other way round; raises ValueError."""
    parts = (each.rpartition(":") for each in text.split(",") if each)
    return {node: int(number) for node, _, number in parts}
