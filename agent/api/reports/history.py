"""Report types for the cluster's history: events, takeover timelines and availability."""

from typing import Any

import msgspec

from agent.api.reports.status import HealthReport


class EventView(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a node's event log, as listed by `kage events`."""

    id: int
    time: float
    at_ms: int  # CLOCK_BOOTTIME on the node that recorded the event.
    node: str
    kind: str
    severity: str  # "info" | "warning" | "alarm"
    text: str
    hierarchy: str | None = None
    tag: str | None = None
    peer: str | None = None
    action: str | None = None
    took_ms: int | None = None
    outcome: str | None = None  # The result of an action, such as "timed-out".
    reason: str | None = None  # The reason code of an ownership decision, such as "owner-lost".
    # The message ID and values that `text` was rendered from; see agent/core/text/phrases.py.
    phrase: dict[str, Any] | None = None


class TimelineStep(msgspec.Struct, frozen=True, kw_only=True):
    """One timed step of a failover, switchover or start, drawn as a bar in the timeline chart."""

    name: str  # "silence", "ownership", "restore fs-dir1", …
    start_ms: int  # Offset from the start of the timeline.
    length_ms: int
    outcome: str = "ok"


class TimelineReport(msgspec.Struct, frozen=True, kw_only=True):
    """The timed steps of one failover, switchover or start, as recorded by the node that took over."""

    hierarchy: str
    node: str
    cause: str  # "failover" | "switchover" | "start"
    why: str
    start_time: float
    total_ms: int
    complete: bool  # The hierarchy came into service.
    steps: list[TimelineStep]
    reason: str | None = None  # Machine-readable form of `why`, such as "owner-lost".
    rollback: bool = False  # The failover returned the hierarchy after a failed planned move.
    outage_ms: int | None = None  # The whole outage around a move, if it is known to exceed `total_ms`.
    killed: list[str] = []  # The tags of the applications that planned work killed on the previous owner.


class SourceView(msgspec.Struct, frozen=True, kw_only=True):
    """The period for which one node's events are available, and whether they are up to date."""

    node: str
    trouble: str = ""  # The reason why newer events may be missing. Empty if the events are up to date.
    since_time: float | None = None  # Time of the oldest known event. None if no event is known.
    until_time: float | None = None  # Time of the newest known event.
    # Offset of the node's clock from the reporting node's clock. None if the node was not queried.
    clock_ahead_ms: int | None = None


class HistoryReport(msgspec.Struct, frozen=True, kw_only=True):
    """One page of the events of all nodes, ordered by time."""

    events: list[EventView]
    left_out: int  # Matching events beyond the limit: older ones, or newer ones if the query had a cursor.
    nodes: list[SourceView]
    after: str  # The cursor to pass as `after` to fetch the following events.


class TimelinesReport(msgspec.Struct, frozen=True, kw_only=True):
    """The failover, switchover and start timelines of all nodes, newest first."""

    timelines: list[TimelineReport]
    nodes: list[SourceView]


class SpanView(msgspec.Struct, frozen=True, kw_only=True):
    """A period during which a hierarchy was out of service or its state is unknown."""

    since_time: float
    until_time: float | None  # None if the period has not ended.
    length_s: float  # Length of the part that lies within the reporting period.
    # "failure" | "planned" (stopped or moved by an operator, a switchback or a shutdown) | "unknown"
    kind: str
    why: str
    node: str = ""  # The node on which an outage began, if it is known.


class ServicePeriodView(msgspec.Struct, frozen=True, kw_only=True):
    """A period during which a hierarchy served its clients from one node."""

    node: str
    since_time: float
    until_time: float | None  # None if the period has not ended.


class AvailabilityView(msgspec.Struct, frozen=True, kw_only=True):
    """The uptime, downtime and outages of one hierarchy during the reporting period."""

    hierarchy: str
    # Share of the observed time during which the hierarchy was in service. None if no time was observed.
    percent: float | None
    in_service_s: float
    failure_s: float
    planned_s: float
    unknown_s: float
    spans: list[SpanView]  # All periods other than uptime, oldest first.
    periods: list[ServicePeriodView] = []  # The uptime, oldest first.


class AvailabilityReport(msgspec.Struct, frozen=True, kw_only=True):
    """The availability of all hierarchies during a period, which `kage report` displays."""

    cluster: str
    since_time: float
    until_time: float
    hierarchies: list[AvailabilityView]
    nodes: list[SourceView]
    health: HealthReport | None = None  # The current health state. None if the period has ended.
