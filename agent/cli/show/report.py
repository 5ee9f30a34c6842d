"""`kage report`: the monthly availability of each hierarchy, and every outage with its cause."""

import time
from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.event_filter import HistoryQuery
from agent.api.reports import AvailabilityReport, AvailabilityView, SpanView
from agent.cli.common.history_options import warn_about_gaps
from agent.cli.ui.health import health_rows, state_name, state_style
from agent.core.text.durations import format_length
from agent.terminal import exits
from agent.terminal.output import print_error, print_json
from agent.terminal.screen import Cell, Grid, Page, Row, Screen

STYLES = {"failure": "bold red", "unknown": "yellow", "planned": ""}


def show_report(options: Namespace) -> int:
    """Run `kage report`: show the availability for a calendar month, by default the current month so far."""
    now = time.time()
    since, until = _month_range(options.month or time.strftime("%Y-%m", time.localtime(now)))
    if since > now:
        print_error(f"cannot report on {options.month}: that month is in the future")
        return exits.USAGE
    report = AgentClient(options.socket).availability(HistoryQuery(since=since, until=until))
    warn_about_gaps(report.nodes)
    if options.json:
        print_json(report)
    else:
        Screen.for_stdout().show(report_page(report))
    return exits.OK


def report_page(report: AvailabilityReport) -> Page:
    """Render an availability report: a summary line and a table of outages for each hierarchy."""
    title = f"{report.cluster}  {_format_time(report.since_time)} to {_format_time(report.until_time)}"
    page: list[Grid | Row] = [Row((Cell(title, "bold"),))]
    for view in report.hierarchies:
        state = report.health.services.get(view.hierarchy) if report.health is not None else None
        now = (Cell("; now "), Cell(state_name(state), state_style(state))) if state else ()
        page += [Row(), Row((*_summary(view), *now))]
        if view.spans:
            page.append(Grid([_row(span) for span in view.spans], indent=2))
    return page if report.health is None else [*page, Row(), *health_rows(report.health)]


def _summary(view: AvailabilityView) -> tuple[Cell, ...]:
    if view.percent is None:
        return Cell(f"{view.hierarchy}  ", "bold"), Cell("no data for this period", "yellow")
    # Round down, so that 100 % is shown only if there was no outage at all.
    share = f"{int(view.percent * 1_000) / 1_000:.3f} %"
    parts = [f"in service {share} of the observed time"]
    parts += [
        f"{name} {format_length(length_s)}"
        for name, length_s in (
            ("failures", view.failure_s),
            ("planned", view.planned_s),
            ("unknown", view.unknown_s),
        )
        if length_s > 0
    ]
    return Cell(f"{view.hierarchy}  ", "bold"), Cell("; ".join(parts))


def _row(span: SpanView) -> tuple[Cell, ...]:
    length = format_length(span.length_s) + ("" if span.until_time is not None else ", ongoing")
    return (
        Cell(_format_time(span.since_time), "dim"),
        Cell(length),
        Cell(span.kind, STYLES[span.kind]),
        Cell(span.why),
    )


def _month_range(text: str) -> tuple[float, float]:
    year, month = map(int, text.split("-"))
    start, end = ((year, month + offset, 1, 0, 0, 0, 0, 0, -1) for offset in (0, 1))
    return time.mktime(start), time.mktime(end)


def _format_time(timestamp: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(timestamp))
