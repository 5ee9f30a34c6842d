"""`kage plan`: a dry run that predicts the effect of a failure, a command or a configuration change."""

from __future__ import annotations

from argparse import Namespace

from msgspec.structs import replace

from agent.api.analysis.lookup import require_hierarchy
from agent.api.analysis.standby import describe_no_standby, ranked_standbys
from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import PlannedHierarchy, PlanReport, PlanWanted, StandbyView
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.api.reports.plans import ENDLESS_MS
from agent.cli import exits
from agent.cli.common.standby import best_standby, find_ready_standby
from agent.cli.setup.config import read_overrides, read_validated_text
from agent.cli.show.timeline import bar_chart
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import print_error, print_json
from agent.cli.ui.units import MIN_ESTIMATE_S
from agent.system.readiness_checks import SETTINGS_CHECKS, CheckId

INDEFINITE_OUTAGE = "out of service until an operator intervenes"


def show_plan(options: Namespace) -> int:
    """Run `kage plan`: show the predicted steps and outage of an event or a command.

    The exit code is 1 if the real command would be refused.
    """
    request = PlanWanted(event=options.event, name=str(options.name), node=options.node)
    return _show(options, AgentClient(options.socket).plan(request))


def show_switchover_plan(options: Namespace) -> int:
    """Run `kage plan switchover`, by default to the standby that `kage switchover` would choose."""
    if options.node is not None:
        return show_plan(options)
    client = AgentClient(options.socket)
    status = client.status()
    hierarchy = require_hierarchy(status, options.name)
    name = hierarchy.name
    if (best := best_standby(status, name)) is None:
        raise ApiError(f"no standby is eligible to take over {name}", f"`kage ready {name}` shows why")
    ready, standbys = find_ready_standby(client, name)
    following = {standby.node for standby in standbys if _awaits_settings(standby)}
    ready = ready or next((node for node in ranked_standbys(hierarchy) if node in following), None)
    report = client.plan(PlanWanted(event=options.event, name=str(options.name), node=ready or best))
    if ready is None and not report.unready_target:
        refusal = describe_no_standby(hierarchy, standbys)
        stated = [
            found.problem for standby in standbys for found in standby.shortfalls if found.problem in refusal
        ]
        remarks = [remark for remark in report.remarks if not any(problem in remark for problem in stated)]
        report = replace(report, unready_target=refusal, remarks=remarks)
    return _show(options, report)


def _awaits_settings(standby: StandbyView) -> bool:
    """Return whether a standby lacks only settings that are about to follow. A switchover waits for those."""
    return bool(standby.shortfalls) and all(
        found.check in {*SETTINGS_CHECKS, CheckId.FILE_DIFFERS} and not found.needs_operator
        for found in standby.shortfalls
    )


def show_config_plan(options: Namespace) -> int:
    """Show the predicted steps and outage of applying a configuration file, without applying it."""
    file = options.file or options.config
    if (text := read_validated_text(file)) is None:
        return exits.USAGE
    client = AgentClient(options.socket, APPLIED_WITHIN_S + 5)
    return _show(options, client.plan_config(text, str(file), allow=read_overrides(options)))


def _show(options: Namespace, report: PlanReport) -> int:
    screen = Screen.for_stdout()
    if options.json:
        print_json(report)
    elif report.refused:
        print_error(
            f"the operation would be refused: {report.refused}", "`kage status` shows the current state"
        )
    else:
        screen.show(plan_page(report, width=screen.width, bar="░" if screen.terminal else "-"))
    return exits.REFUSED if report.refused or _needs_force(report) else exits.OK


def _needs_force(report: PlanReport) -> bool:
    """Return whether the plan is for a command that is refused without `--force`."""
    return (
        bool(report.quorum_loss or report.obstacles or report.unready_target) and report.event != "node-lost"
    )


def plan_page(report: PlanReport, *, width: int, bar: str) -> Page:
    """Render a plan: the predicted outcome for each hierarchy, with its steps as a bar chart."""
    page: list[Grid | Row] = []
    for planned in report.hierarchies:
        page += [Row(), _outcome(planned, report)]
        if planned.why_not:
            page.append(Row((Cell(planned.why_not),), indent=2))
        if planned.steps:
            page.append(bar_chart(planned.steps, 0, width=width, bar=bar))
    if report.interruptions:
        page += [Row(), *(Row((Cell(f"warning: {view.text}", "bold red"),)) for view in report.interruptions)]
    estimated = [step.name for planned in report.hierarchies for step in planned.steps if step.measured == 0]
    if estimated:
        text = (
            "The durations of these steps are estimates, because they have never been "
            f"measured: {', '.join(dict.fromkeys(estimated))}."
        )
        page += [Row(), Row((Cell(text, "dim"),))]
    for warning in filter(None, (report.quorum_loss, report.obstacles, report.unready_target)):
        advice = " The command is refused without --force." if _needs_force(report) else ""
        if warning == report.unready_target and not advice:
            advice = " The takeover may fail, and the outage would then last longer than predicted."
        page += [Row(), Row((Cell(f"warning: {warning}.{advice}", "bold red"),))]
    if report.remarks:
        page += [Row(), *(Row((Cell(remark),)) for remark in report.remarks)]
    return page[1:] or [Row((Cell("No hierarchies are configured.", "dim"),))]


def _outcome(planned: PlannedHierarchy, report: PlanReport) -> Row:
    before, after = planned.before, planned.after
    if after is None:
        return Row((Cell(planned.hierarchy, "bold"), Cell(f"  {INDEFINITE_OUTAGE}", "bold red")))
    placement = f"stays on {after}" if before == after else f"moves from {before} to {after}"
    if before is None:
        placement = f"starts on {after}"
    out_s = max(planned.out_ms / 1_000, MIN_ESTIMATE_S)
    outage = f"out of service for about {out_s:.1f} s" if planned.out_ms else "no interruption"
    if planned.out_ms == ENDLESS_MS:
        outage = "clients lose access"
    elif not planned.out_ms and any(view.name == planned.hierarchy for view in report.interruptions or ()):
        outage = "open connections are reset"
    return Row((Cell(planned.hierarchy, "bold"), Cell(f"  {placement}  "), Cell(outage, "bold")))
