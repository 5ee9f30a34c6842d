"""`kage report`: for how much of a month each hierarchy was in service, and every outage with its cause."""

from __future__ import annotations

import time
from argparse import Namespace

from agent.api.analysis.event_filter import Wanted
from agent.api.client import AgentClient
from agent.api.reports import AvailabilityReport, AvailabilityView, SpanView
from agent.cli import exits
from agent.cli.common.history_options import tell_gaps
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import complain, print_json

STYLES = {"failure": "bold red", "unknown": "yellow", "planned": ""}
_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60))


def show_report(options: Namespace) -> int:
    """A month, or as much of it as has passed."""
    since, until = _month(options.month or time.strftime("%Y-%m"))
    if since > time.time():
        complain(f"{options.month} hasn't begun yet")
        return exits.USAGE
    report = AgentClient(options.socket).availability(Wanted(since=since, until=until))
    tell_gaps(report.nodes)
    if options.json:
        print_json(report)
    else:
        Screen.of_stdout().show(report_page(report))
    return exits.OK


def report_page(report: AvailabilityReport) -> Page:
    """A line and a table for each hierarchy."""
    title = f"{report.cluster}  {_clock(report.since_time)} to {_clock(report.until_time)}"
    page: list[Grid | Row] = [Row((Cell(title, "bold"),))]
    for each in report.hierarchies:
        page += [Row(), Row(_summary(each))]
        if each.spans:
            page.append(Grid([_row(span) for span in each.spans], indent=2))
    return page


def _summary(view: AvailabilityView) -> tuple[Cell, ...]:
    if view.percent is None:
        return Cell(f"{view.hierarchy}  ", "bold"), Cell("nothing is known of this time", "yellow")
    share = f"{int(view.percent * 1_000) / 1_000:.3f} %"  # rounded down: 100 % is 100 %
    parts = [f"in service {share} of the time that is known"]
    parts += [
        f"{name} {duration(length_s)}"
        for name, length_s in (
            ("failures", view.failure_s),
            ("planned", view.planned_s),
            ("unknown", view.unknown_s),
        )
        if length_s > 0
    ]
    return Cell(f"{view.hierarchy}  ", "bold"), Cell("; ".join(parts))


def _row(span: SpanView) -> tuple[Cell, ...]:
    length = duration(span.length_s) + ("" if span.until_time is not None else ", goes on")
    return (
        Cell(_clock(span.since_time), "dim"),
        Cell(length),
        Cell(span.kind, STYLES[span.kind]),
        Cell(span.why),
    )


def duration(length_s: float) -> str:
    """Its two largest units: "2.3 s", "4 min 10 s", "3 d 2 h"."""
    if length_s < 60:
        return f"{length_s:.1f} s"
    left, parts = round(length_s), list[str]()
    for unit, unit_s in (*_UNITS, ("s", 1)):
        count, left = divmod(left, unit_s)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
    return " ".join(filter(None, parts[:2]))


def _month(text: str) -> tuple[float, float]:
    year, month = map(int, text.split("-"))
    begin, end = ((year, month + later, 1, 0, 0, 0, 0, 0, -1) for later in (0, 1))
    return time.mktime(begin), time.mktime(end)


def _clock(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
