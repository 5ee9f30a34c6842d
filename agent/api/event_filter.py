"""Filtering, merging and pagination of the event logs of all nodes.

Invariants:
- The events of one node keep their order, even if its clock was changed.
- Events of different nodes are merged by wall-clock time.
"""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Annotated, Literal

import msgspec

from agent.api.reports import EventView, TimelineReport

MAX_LIMIT = 1_000  # Maximum number of events or timelines in one response.
SEVERITIES = ("info", "warning", "alarm")
# Expected skew of synchronized clocks. Events on two nodes that are closer than this cannot be ordered.
CLOCK_SKEW_S = 0.1


class HistoryQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Query parameters that select events, timelines or a period from the cluster's history."""

    since: float = 0.0  # Seconds since the epoch.
    until: float | None = None
    severity: Literal["info", "warning", "alarm"] = "info"  # Minimum severity.
    of: str = ""  # The name of a hierarchy, resource or node to filter by.
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_LIMIT)] = 100
    here: bool = False  # Query only the local node.
    after: str = ""  # The cursor `HistoryReport.after` from an earlier response. Selects only later events.

    def matches_event(self, event: EventView, tags: Sequence[str] = ()) -> bool:
        """Return whether an event matches the query's period, severity and name filters.

        If the name filter `of` refers to a hierarchy, `tags` lists the resources of that hierarchy.
        """
        severities = SEVERITIES[SEVERITIES.index(self.severity) :]
        names = {event.hierarchy, event.tag, event.node, event.peer}
        return (
            self._in_period(event.time)
            and (event.severity in severities or event.severity not in SEVERITIES)
            and (not self.of or self.of in names or event.tag in tags)
        )

    def matches_timeline(self, timeline: TimelineReport) -> bool:
        """Return whether a timeline starts within the query's period and matches its name filter."""
        names = {timeline.hierarchy, timeline.node}
        return self._in_period(timeline.start_time) and (not self.of or self.of in names)

    def _in_period(self, at: float) -> bool:
        return self.since <= at and (self.until is None or at < self.until)


def merge_events(by_node: Mapping[str, Sequence[EventView]]) -> Iterator[EventView]:
    """Merge the event lists of several nodes by time, preserving the order within each node."""

    def with_sort_keys(events: Sequence[EventView]) -> Iterator[tuple[float, str, int, EventView]]:
        # The running maximum keeps the sort key monotonic if the node's clock was set back.
        latest = accumulate((event.time for event in events), max)
        return ((at, event.node, event.id, event) for at, event in zip(latest, events, strict=True))

    return (event for *_, event in heapq.merge(*map(with_sort_keys, by_node.values())))


def encode_cursor(ids: Mapping[str, int]) -> str:
    """Encode the last event ID returned from each node as a pagination cursor for `HistoryQuery.after`."""
    return ",".join(f"{node}:{number}" for node, number in ids.items())


def decode_cursor(text: str) -> dict[str, int]:
    """Decode a pagination cursor into the last event ID of each node.

    Raise `ValueError` if the cursor is malformed.
    """
    parts = (entry.rpartition(":") for entry in text.split(",") if entry)
    return {node: int(number) for node, _, number in parts}
