"""`kage drill`: run a drill and show its report, or list the reports of past drills."""

import time
from argparse import Namespace
from collections.abc import Sequence

from agent.api.client import AgentClient
from agent.api.reports import (
    DrillReport,
    DrillsReport,
)
from agent.cli.common.arguments import read_options
from agent.core.text.durations import format_measured_ms
from agent.guided.drill_runner import DrillOptions, run_drill
from agent.terminal import exits
from agent.terminal.bar_chart import bar_chart
from agent.terminal.output import print_error, print_json
from agent.terminal.screen import Cell, Grid, Page, Row, Screen
from agent.terminal.waiting.kills import KillReporter


def drill(options: Namespace) -> int:
    """Run `kage drill`: show the plan, ask for confirmation, run the drill, and save and show its report."""
    kills = KillReporter(AgentClient(options.socket))
    report = run_drill(read_options(DrillOptions, options))
    if not isinstance(report, DrillReport):
        return report
    if options.json:
        print_json(report)
    else:
        screen = Screen.for_stdout()
        screen.show(drill_page(report, width=screen.width, bar="█" if screen.terminal else "#"))
    if not report.picture:
        print_error(
            "cannot save the drill report; `kage events` still shows the measurements",
            "look for the cause in the agent's log: kage logs",
        )
    kills.collect()
    kills.print_last_line(json=options.json)
    return (
        exits.OK
        if all(result.reached and not result.returned for result in report.hierarchies)
        else exits.REFUSED
    )


def drill_page(report: DrillReport, *, width: int, bar: str) -> Page:
    """Render a drill report: the measured and planned outage of each hierarchy, with its timeline."""
    page: list[Grid | Row] = []
    for result in report.hierarchies:
        style = "green" if result.reached else "bold red"
        predicted = format_measured_ms(result.planned.out_ms)
        compared = f"  out of service for {format_measured_ms(result.out_ms)}, predicted {predicted}"
        page += [Row(), Row((Cell(result.text, style), Cell(compared, "bold")))]
        if result.timeline is not None:
            page.append(bar_chart(result.timeline.steps, result.timeline.total_ms, width=width, bar=bar))
        if result.returned is not None:
            success = f"Switched back to {result.planned.before}."
            page.append(Row((Cell(f"Switchback failed: {result.returned}" if result.returned else success),)))
    if report.client_out_ms is not None:
        page += [
            Row(),
            Row(
                (Cell(f"The test client could not connect for {format_measured_ms(report.client_out_ms)}."),)
            ),
        ]
    if report.picture:
        page += [Row(), Row((Cell(f"Timeline chart: {report.picture}"),))]
    return page


def show_reports(options: Namespace) -> int:
    """List the saved drill reports of all nodes."""
    report = AgentClient(options.socket).drills()
    if options.json:
        print_json(report)
    else:
        Screen.for_stdout().show(reports_page(report))
        for node, reason in report.silent.items():
            print_error(f"cannot list the drill reports of {node}: {reason}")
    return exits.OK


def reports_page(report: DrillsReport) -> Page:
    """Render the table of past drills, with their measured and planned outages and timeline charts."""
    rows = list[Sequence[Cell]]()
    for drill in report.drills:
        started = time.strftime("%Y-%m-%d %H:%M", time.localtime(drill.start_time))
        for result in drill.hierarchies:
            compared = (
                f"{format_measured_ms(result.out_ms)}, predicted {format_measured_ms(result.planned.out_ms)}"
            )
            rows.append(
                (
                    Cell(started),
                    Cell(f"{drill.event} {drill.name}", "bold"),
                    Cell(compared if result.reached else result.text, "" if result.reached else "bold red"),
                    Cell(f"{drill.node}:{drill.picture}"),
                )
            )
    if not rows:
        return [Row((Cell("No drills have been run yet.", "dim"),))]
    titles = ("STARTED", "DRILL", "OUT OF SERVICE", "CHART")
    return [Grid([[Cell(title, "dim") for title in titles], *rows])]
