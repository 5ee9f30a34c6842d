"""Notices as people and programs see them."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence

from agent.api.reports import DrillReport, EventView, SourceView
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.phrases import say
from agent.runtime.notice_replication import NodeSource
from agent.storage.notice_log import LoggedNotice


def event_view(logged: LoggedNotice) -> EventView:
    """One event."""
    notice = logged.notice
    return EventView(
        id=logged.id,
        time=logged.time,
        at_ms=notice.at,
        node=logged.node,
        kind=logged.kind,
        severity=notice.severity.value,
        text=notice.text,
        hierarchy=notice.hierarchy,
        tag=notice.tag,
        peer=notice.peer,
        action=notice.action.value if notice.action else None,
        took_ms=notice.took_ms,
        outcome=notice.outcome.value if notice.outcome else None,
        reason=notice.reason.word if notice.reason else None,
        phrase=notice.phrase,
    )


def event_views(
    told: Mapping[NodeId, Sequence[LoggedNotice]],
) -> Generator[None, None, dict[str, Sequence[EventView]]]:
    """Those of each node; there may be thousands."""
    views = dict[str, Sequence[EventView]]()
    for node, notices in told.items():
        views[node] = of_node = list[EventView]()
        for each in notices:
            of_node.append(event_view(each))
            yield
    return views


def source_view(source: NodeSource, told: Sequence[LoggedNotice]) -> SourceView:
    """How much is known of what a node told."""
    return SourceView(
        node=source.node,
        trouble=source.trouble,
        since_time=told[0].time if told else None,
        until_time=told[-1].time if told else None,
        clock_ahead_ms=None if source.ahead_s is None else round(source.ahead_s * 1_000),
    )


def drill_notices(report: DrillReport, at: Instant) -> Iterator[Notice]:
    """What a drill measured, for the events of all nodes."""
    what = say("asked-by", what=f"{report.event} {report.name}", user=report.user or say("an-operator"))
    for each in report.hierarchies:
        clauses = [
            say("about", what=what, why=each.text),
            say("drill-measured", out=seconds(each.out_ms), planned=seconds(each.planned.out_ms)),
        ]
        if report.client_out_ms is not None:
            clauses.append(say("drill-client", out=seconds(report.client_out_ms)))
        if each.returned:
            clauses.append(say("drill-not-back", why=each.returned))
        severity = Severity.INFO if each.reached and not each.returned else Severity.WARNING
        text, name = say("clauses", clauses=clauses), HierarchyId(each.planned.hierarchy)
        yield notify(at, Kind.DRILL, severity, text, hierarchy=name, took_ms=each.out_ms).notice


def seconds(ms: int) -> str:
    """Rounded, for people."""
    return f"{ms / 1_000:.1f} s"
