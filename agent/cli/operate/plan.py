"""`kage plan`: what would happen, without its happening."""

from __future__ import annotations

from argparse import Namespace

from agent.api.client import AgentClient
from agent.api.reports import PlannedHierarchy, PlanReport, PlanWanted
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.cli import exits
from agent.cli.setup.config import text_of
from agent.cli.show.timeline import bars
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import complain, print_json

ENDLESS = "out of service until somebody does something"


def show_plan(options: Namespace) -> int:
    """The steps and the outage; refused where the command would be."""
    wanted = PlanWanted(event=options.event, name=str(options.name), node=options.node)
    return _show(options, AgentClient(options.socket).plan(wanted))


def show_config_plan(options: Namespace) -> int:
    """The same of a configuration that would be applied."""
    file = options.file or options.config
    if (text := text_of(file)) is None:
        return exits.USAGE
    client = AgentClient(options.socket, APPLIED_WITHIN_S + 5)
    return _show(options, client.plan_config(text, str(file)))


def _show(options: Namespace, report: PlanReport) -> int:
    screen = Screen.of_stdout()
    if options.json:
        print_json(report)
    elif report.refused:
        complain(f"it would be refused: {report.refused}", "`kage status` shows the current state")
    else:
        screen.show(plan_page(report, width=screen.width, bar="░" if screen.terminal else "-"))
    return exits.REFUSED if report.refused else exits.OK


def plan_page(report: PlanReport, *, width: int, bar: str) -> Page:
    """Each hierarchy, with its steps as bars."""
    page: list[Grid | Row] = []
    for each in report.hierarchies:
        page += [Row(), _outcome(each)]
        if each.why_not:
            page.append(Row((Cell(each.why_not),), indent=2))
        if each.steps:
            page.append(bars(each.steps, 0, width=width, bar=bar))
    guessed = [step.name for each in report.hierarchies for step in each.steps if step.measured == 0]
    if guessed:
        text = f"Guessed, as it was never measured: {', '.join(dict.fromkeys(guessed))}."
        page += [Row(), Row((Cell(text, "dim"),))]
    if report.remarks:
        page += [Row(), *(Row((Cell(each),)) for each in report.remarks)]
    return page[1:] or [Row((Cell("no hierarchies are configured", "dim"),))]


def _outcome(planned: PlannedHierarchy) -> Row:
    before, after = planned.before, planned.after
    if after is None:
        return Row((Cell(planned.hierarchy, "bold"), Cell(f"  {ENDLESS}", "bold red")))
    where = f"stays on {after}" if before == after else f"moves from {before} to {after}"
    if before is None:
        where = f"starts on {after}"
    outage = (
        f"out of service for about {planned.out_ms / 1_000:.1f} s" if planned.out_ms else "no interruption"
    )
    return Row((Cell(planned.hierarchy, "bold"), Cell(f"  {where}  "), Cell(outage, "bold")))
