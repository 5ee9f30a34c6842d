"""`kage timeline`: show the steps of recent failovers and switchovers as a Gantt chart."""

import time
from argparse import Namespace
from collections.abc import Sequence

from agent.api.client import AgentClient
from agent.api.reports import TimelineReport
from agent.cli.common.history_options import filter_from_options, warn_about_gaps
from agent.core.text.phrases import message
from agent.i18n import texts
from agent.terminal import exits
from agent.terminal.bar_chart import bar_chart
from agent.terminal.language import language
from agent.terminal.output import print_json
from agent.terminal.screen import Cell, Grid, Page, Row, Screen


def show_timelines(options: Namespace) -> int:
    """Run `kage timeline`: show the cluster's most recent failovers and switchovers, newest first."""
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    query = filter_from_options(options, options.last)
    report = client.all_timelines(query)
    timelines = report.timelines
    warn_about_gaps(report.nodes)
    if options.json:
        print_json(timelines)
    else:
        screen.show(timelines_page(timelines, width=screen.width, bar="█" if screen.terminal else "#"))
    return exits.OK


def timelines_page(timelines: Sequence[TimelineReport], *, width: int, bar: str) -> Page:
    """Render each failover or switchover as a heading followed by a bar chart of its steps."""
    page: list[Grid | Row] = []
    for timeline in timelines:
        page += [
            Row(),
            *_heading(timeline),
            bar_chart(timeline.steps, timeline.total_ms, width=width, bar=bar),
        ]
    return page[1:] or [Row((Cell(texts(language()).render(message("no-timeline")), "dim"),))]


def _heading(timeline: TimelineReport) -> list[Row]:
    started = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(timeline.start_time))
    style, catalogue = "green" if timeline.complete else "bold red", texts(language())
    kind = "rollback" if timeline.rollback else timeline.cause
    cause = message(f"cause-{kind}", hierarchy=timeline.hierarchy, node=timeline.node)
    total = catalogue.render(
        message("timeline-complete" if timeline.complete else "timeline-open", ms=timeline.total_ms)
    )
    if timeline.outage_ms is not None:
        total = catalogue.render(message("timeline-outage", what=total, ms=timeline.outage_ms))
    lines = [
        Row(
            (
                Cell(catalogue.render(cause, timeline.hierarchy), "bold"),
                Cell(f"  {started}  "),
                Cell(total, style),
            )
        )
    ]
    reason = catalogue.render_event(message(f"reason-{timeline.reason}"), timeline.why)
    if timeline.cause == "failover" and timeline.reason != "owner-lost":
        reason = timeline.why  # The text names the failed resource, which the reason's translation does not.
    if timeline.why:
        lines.append(Row((Cell(reason),), indent=2))
    kills = (catalogue.render(message("planned-kill", tag=tag)) for tag in timeline.killed)
    return [*lines, *(Row((Cell(text, "red"),), indent=2) for text in kills)]
