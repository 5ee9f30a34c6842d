"""What was: events, the steps of failovers and moves, times in service."""

from __future__ import annotations

from typing import Any

import msgspec


class EventView(msgspec.Struct, frozen=True, kw_only=True):
    """One line of `kage events`."""

    id: int
    time: float
    at_ms: int  # CLOCK_BOOTTIME on the node that noticed it
    node: str
    kind: str
    severity: str  # "info" | "warning" | "alarm"
    text: str
    hierarchy: str | None = None
    tag: str | None = None
    peer: str | None = None
    action: str | None = None
    took_ms: int | None = None
    outcome: str | None = None  # of an action, e.g. "timed-out"
    reason: str | None = None  # of a decision about who runs a hierarchy, e.g. "owner-lost"
    phrase: dict[str, Any] | None = None  # the facts that `text` was made from; see agent/core/phrases.py


class TimelineStep(msgspec.Struct, frozen=True, kw_only=True):
    """One bar of a timeline's picture."""

    name: str  # "silence", "ownership", "restore fs-dir1", …
    start_ms: int  # from the timeline's start
    length_ms: int
    outcome: str = "ok"


class TimelineReport(msgspec.Struct, frozen=True, kw_only=True):
    """How one failover, switchover or start went, seen from the node that took over."""

    hierarchy: str
    node: str
    cause: str  # "failover" | "switchover" | "start"
    why: str
    start_time: float
    total_ms: int
    complete: bool  # reached in service
    steps: list[TimelineStep]
    reason: str | None = None  # `why` for programs, e.g. "owner-lost"


class SourceView(msgspec.Struct, frozen=True, kw_only=True):
    """How much is known of what one node told."""

    node: str
    trouble: str = ""  # why there may be newer events than those shown; empty: there are none
    since_time: float | None = None  # of the oldest event known; None: none is
    until_time: float | None = None  # of the newest
    clock_ahead_ms: int | None = None  # of the answering node's; None: it wasn't asked


class HistoryReport(msgspec.Struct, frozen=True, kw_only=True):
    """Events of the whole cluster, by time."""

    events: list[EventView]
    left_out: int  # that are wanted too: older ones, or with `after` later ones
    nodes: list[SourceView]
    after: str  # to ask for what comes next


class TimelinesReport(msgspec.Struct, frozen=True, kw_only=True):
    """Timelines of the whole cluster, newest first."""

    timelines: list[TimelineReport]
    nodes: list[SourceView]


class SpanView(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which a hierarchy wasn't in service, or in which nobody knows."""

    since_time: float
    until_time: float | None  # None: it goes on
    length_s: float  # within the report's time
    kind: (
        str  # "failure" | "planned": an operator, a switchback or a shutdown stopped or moved it | "unknown"
    )
    why: str


class AvailabilityView(msgspec.Struct, frozen=True, kw_only=True):
    """One hierarchy."""

    hierarchy: str
    percent: (
        float | None
    )  # of the time that is known in which all of it was in service; None: nothing is known
    in_service_s: float
    failure_s: float
    planned_s: float
    unknown_s: float
    spans: list[SpanView]  # all but those in service, oldest first


class AvailabilityReport(msgspec.Struct, frozen=True, kw_only=True):
    """`kage report`."""

    cluster: str
    since_time: float
    until_time: float
    hierarchies: list[AvailabilityView]
    nodes: list[SourceView]
