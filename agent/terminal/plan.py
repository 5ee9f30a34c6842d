"""Renders the predicted outcome of a failure, a command or a configuration change."""

from agent.api.reports import PlannedHierarchy, PlanReport
from agent.api.reports.plans import ENDLESS_MS
from agent.terminal.bar_chart import bar_chart
from agent.terminal.screen import Cell, Grid, Page, Row
from agent.terminal.units import MIN_ESTIMATE_S

INDEFINITE_OUTAGE = "out of service until an operator intervenes"


def needs_force(report: PlanReport) -> bool:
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
        advice = " The command is refused without --force." if needs_force(report) else ""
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
