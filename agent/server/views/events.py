"""Converts logged notices to the API's event format, and creates the notices that record drill results."""

from collections.abc import Generator, Iterator, Mapping, Sequence

from agent.api.reports import DrillReport, EventView, SourceView
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.text.durations import format_measured_ms
from agent.core.text.phrases import message
from agent.notify.disclosure import disclose_notice
from agent.runtime.notice_replication import NodeSource
from agent.storage.notice_log import LoggedNotice


def event_view(logged: LoggedNotice, *, with_output: bool = False) -> EventView:
    """Convert a logged notice to the API's event format, with or without an application's output."""
    notice = disclose_notice(logged.notice, separates_output=logged.separates_output, with_output=with_output)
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
    notices_by_node: Mapping[NodeId, Sequence[LoggedNotice]], *, with_output: bool
) -> Generator[None, None, dict[str, Sequence[EventView]]]:
    """Convert the logged notices of each node to events, and return them by node.

    There can be thousands, so this generator yields after each notice to let `run_in_slices` pause the work.
    """
    views = dict[str, Sequence[EventView]]()
    for node, notices in notices_by_node.items():
        views[node] = node_events = list[EventView]()
        for notice in notices:
            node_events.append(event_view(notice, with_output=with_output))
            yield
    return views


def source_view(source: NodeSource, notices: Sequence[LoggedNotice]) -> SourceView:
    """Describe a node's event log: the period it covers, any fetch error and the node's clock offset."""
    return SourceView(
        node=source.node,
        trouble=source.error,
        since_time=notices[0].time if notices else None,
        until_time=notices[-1].time if notices else None,
        clock_ahead_ms=None if source.ahead_s is None else round(source.ahead_s * 1_000),
    )


def drill_notices(report: DrillReport, at: Instant) -> Iterator[Notice]:
    """Yield one notice per hierarchy with the results of a drill, for the cluster's event log."""
    subject = message(
        "asked-by", what=f"{report.event} {report.name}", user=report.user or message("an-operator")
    )
    for result in report.hierarchies:
        clauses = [
            message("about", what=subject, why=result.text),
            message(
                "drill-measured",
                out=format_measured_ms(result.out_ms),
                planned=format_measured_ms(result.planned.out_ms),
            ),
        ]
        if report.client_out_ms is not None:
            clauses.append(message("drill-client", out=format_measured_ms(report.client_out_ms)))
        if result.returned:
            clauses.append(message("drill-not-back", why=result.returned))
        severity = Severity.INFO if result.reached and not result.returned else Severity.WARNING
        text, name = message("clauses", clauses=clauses), HierarchyId(result.planned.hierarchy)
        yield notify(at, Kind.DRILL, severity, text, hierarchy=name, took_ms=result.out_ms).notice
