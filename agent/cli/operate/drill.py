"""`kage drill`: what `kage plan` foresees, for real, measured and compared.

Keeps: nothing begins that is planned to end out of service, nor without a person's word; what a drill did to
the cluster is undone, and `--back` also brings services back.
"""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import nullcontext

from msgspec.structs import replace

from agent.api.analysis.event_filter import LARGEST_LIMIT, Wanted
from agent.api.analysis.lookup import find_hierarchy
from agent.api.analysis.timeline import with_removal
from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import (
    AvailabilityView,
    DrilledHierarchy,
    DrillReport,
    DrillsReport,
    HierarchyView,
    PlannedHierarchy,
    PlanReport,
    PlanWanted,
)
from agent.cli import exits
from agent.cli.common.polling import POLL_S, Observation, in_service_on, wait
from agent.cli.operate.outage_probe import ANSWER_WITHIN_S, Knocking
from agent.cli.operate.plan import plan_page
from agent.cli.show.timeline import bars
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import ProgressLine, complain, is_typed, print_json

BEFORE_S = 1.0  # of a drill, a silent node was heard last
MEANS = {
    "node-lost": "the machine of {name} will be reset",
    "path-lost": "{name} will be down between all nodes for some seconds",
    "resource-failed": "{name} will be treated as failed: the service stops, and starts on another node",
    "in-service": "the service will move",
    "leave": "{name} will hand over all that it runs, as at a shutdown; then its agent restarts",
}


def drill(options: Namespace) -> int:
    """Plan it, ask, do it, and tell how it went."""
    client, screen = AgentClient(options.socket), Screen.of_stdout()
    node = options.node or (_standby(client, options.name) if options.event == "in-service" else None)
    wanted = PlanWanted(event=options.event, name=options.name, node=node)
    plan = client.plan(wanted)
    knocking = Knocking(options.client) if options.client is not None else None
    if why := _why_not(plan, knocking):
        complain(f"nothing was done: {why}", "`kage plan` shows what would happen")
        return exits.REFUSED
    if not options.json:
        screen.show(plan_page(plan, width=screen.width, bar="░" if screen.terminal else "-"))
    if not options.yes and not _is_agreed(client, plan):
        return exits.REFUSED
    began = client.status().time
    with knocking or nullcontext():
        answer = client.drill(wanted)
        if not answer.accepted:
            complain(f"refused: {answer.text}", "`kage status` shows the current state")
            return exits.REFUSED
        drilled = _watch(client, options, plan, began)
        if knocking is not None:
            knocking.wait_for_answer(options.timeout / 1_000)
    if options.back:
        drilled = [replace(each, returned=_go_back(client, options, each)) for each in drilled]
    report = DrillReport(
        event=plan.event,
        name=plan.name,
        start_time=began,
        hierarchies=drilled,
        client_out_ms=knocking.longest_ms if knocking is not None else None,
    )
    report = client.keep_drill(report)
    if options.json:
        print_json(report)
    else:
        screen.show(drill_page(report, width=screen.width, bar="█" if screen.terminal else "#"))
    if not report.picture:
        complain(
            "the report couldn't be kept; `kage events` has what was measured", "journalctl -u kagemusha"
        )
    return exits.OK if all(each.reached and not each.returned for each in drilled) else exits.REFUSED


def _standby(client: AgentClient, name: str) -> str | None:
    """The best node that could take the hierarchy from the one that runs it."""
    hierarchy = find_hierarchy(client.status(), name)
    if hierarchy is None:
        return None  # the agent says so
    fit = [(on.priority, node) for node, on in hierarchy.nodes.items() if on.eligible]
    return min((each for each in fit if each[1] != hierarchy.owner), default=(0, None))[1]


def _concerned(plan: PlanReport) -> list[PlannedHierarchy]:
    """Those that move; a path's loss is to move none. What isn't in service stays as it is."""
    serving = [each for each in plan.hierarchies if each.before is not None]
    if plan.event == "path-lost":
        return serving
    return [each for each in serving if each.out_ms or each.before != each.after]


def _why_not(plan: PlanReport, knocking: Knocking | None) -> str:
    if plan.refused:
        return plan.refused
    for each in plan.hierarchies:
        if each.after is None and each.before is not None:
            return f"{each.hierarchy} would stay out of service: {each.why_not}"
        if plan.event == "path-lost" and (each.out_ms or each.before != each.after):
            return f"{each.hierarchy} would move: the nodes have no other comm path that is up"
    if not _concerned(plan):
        return "nothing that is in service would move"
    if knocking is not None and not knocking.answers():
        return f"the service doesn't answer this node within {ANSWER_WITHIN_S:g} s"
    return ""


def _is_agreed(client: AgentClient, plan: PlanReport) -> bool:
    """After a look at the standbys."""
    if not sys.stdin.isatty():
        complain("this needs your confirmation, and standard input is no terminal", "to continue, add --yes")
        return False
    takes = {(each.hierarchy, each.after) for each in _concerned(plan)}
    unready = [
        f"{standby.node} isn't known to be ready for {each.hierarchy}: kage ready"
        for each in client.ready()
        for standby in each.standbys
        if (each.hierarchy, standby.node) in takes and not standby.ready
    ]
    if is_typed(plan.name, "\n".join([*unready, MEANS[plan.event].format(name=plan.name)])):
        return True
    complain("nothing was done")
    return False


def _watch(client: AgentClient, options: Namespace, plan: PlanReport, began: float) -> list[DrilledHierarchy]:
    """Until all is where it was planned to be, and the drill itself is over."""
    concerned, limit_s = _concerned(plan), options.timeout / 1_000
    with ProgressLine(wanted=not options.json, without_us="`kage status --watch` follows it") as progress:
        unseen = _see_path(client, plan.name, limit_s) if plan.event == "path-lost" else ""
        ends = [
            wait(client, each.hierarchy, in_service_on(each.after), limit_s=limit_s, tell=progress.tell)
            for each in concerned
        ]
    if plan.event == "resource-failed":
        client.recover(plan.name)  # so that its node may take it again
    since = began - BEFORE_S
    known = {each.hierarchy: each for each in client.availability(Wanted(since=since)).hierarchies}
    events = client.history(Wanted(since=since, limit=LARGEST_LIMIT)).events
    found = client.all_timelines(Wanted(since=since, limit=100)).timelines
    moves = [with_removal(each, events, began) for each in found if plan.event != "path-lost"]
    return [
        DrilledHierarchy(
            planned=each,
            reached=end.reached and not unseen,
            text=unseen or end.text,
            out_ms=_out_ms(plan.event, known[each.hierarchy], began),
            timeline=next((move for move in moves if move.hierarchy == each.hierarchy), None),
        )
        for each, end in zip(concerned, ends, strict=True)
    ]


def _out_ms(event: str, known: AvailabilityView, began: float) -> int:
    """What has failed doesn't work from the beginning on, though a check has yet to find it."""
    spans = [(max(began, each.since_time), each.since_time + each.length_s) for each in known.spans]
    if event == "resource-failed" and spans:
        spans = [(began, spans[-1][1])]
    return round(1_000 * sum(max(0, until - since) for since, until in spans))


def _see_path(client: AgentClient, path: str, limit_s: float) -> str:
    """Wait until it was down and is up again; why that wasn't seen."""
    until, was_down = time.monotonic() + limit_s, False
    while time.monotonic() < until:
        down = any(
            each.name == path and each.state != "up" for node in client.status().nodes for each in node.paths
        )
        if was_down and not down:
            return ""
        was_down |= down
        time.sleep(POLL_S)
    return f"{path} is still down" if was_down else f"{path} wasn't reported as down"


def _go_back(client: AgentClient, options: Namespace, drilled: DrilledHierarchy) -> str:
    """Bring it back to where it was, once that node can take it; why it isn't there."""
    name, node = drilled.planned.hierarchy, drilled.planned.before
    if node in {None, drilled.planned.after}:
        return ""

    def can_take(hierarchy: HierarchyView) -> Observation:
        return Observation(reached=hierarchy.owner == node or hierarchy.nodes[node or ""].eligible)

    limit_s = options.timeout / 1_000
    with ProgressLine(wanted=not options.json, without_us="`kage status --watch` follows it") as progress:
        fit = wait(client, name, can_take, limit_s=limit_s, tell=progress.tell)
        if not fit.reached:
            return fit.text
        try:
            answer = client.bring_in_service(name, node)
        except ApiError as error:
            return error.text
        if not answer.accepted:
            return answer.text
        end = wait(client, name, in_service_on(node), limit_s=limit_s, tell=progress.tell)
    return "" if end.reached else end.text


def drill_page(report: DrillReport, *, width: int, bar: str) -> Page:
    """What was measured, beside the plan."""
    page: list[Grid | Row] = []
    for each in report.hierarchies:
        style = "green" if each.reached else "bold red"
        compared = f"  out of service for {_seconds(each.out_ms)}, planned {_seconds(each.planned.out_ms)}"
        page += [Row(), Row((Cell(each.text, style), Cell(compared, "bold")))]
        if each.timeline is not None:
            page.append(bars(each.timeline.steps, each.timeline.total_ms, width=width, bar=bar))
        if each.returned is not None:
            back = f"It is back on {each.planned.before}."
            page.append(Row((Cell(f"It isn't back: {each.returned}" if each.returned else back),)))
    if report.client_out_ms is not None:
        page += [Row(), Row((Cell(f"A client got no answer for {_seconds(report.client_out_ms)}."),))]
    if report.picture:
        page += [Row(), Row((Cell(f"Its picture: {report.picture}"),))]
    return page


def show_reports(options: Namespace) -> int:
    """Those of all nodes that are kept."""
    report = AgentClient(options.socket).drills()
    if options.json:
        print_json(report)
    else:
        Screen.of_stdout().show(reports_page(report))
        for node, why in report.silent.items():
            complain(f"{node} may have more: {why}")
    return exits.OK


def reports_page(report: DrillsReport) -> Page:
    """Each with its times and its picture."""
    rows = list[Sequence[Cell]]()
    for drill in report.drills:
        at = time.strftime("%Y-%m-%d %H:%M", time.localtime(drill.start_time))
        for each in drill.hierarchies:
            compared = f"{_seconds(each.out_ms)}, planned {_seconds(each.planned.out_ms)}"
            rows.append(
                (
                    Cell(at),
                    Cell(f"{drill.event} {drill.name}", "bold"),
                    Cell(compared if each.reached else each.text, "" if each.reached else "bold red"),
                    Cell(f"{drill.node}:{drill.picture}"),
                )
            )
    if not rows:
        return [Row((Cell("no drill has been made yet", "dim"),))]
    heads = ("BEGAN", "DRILL", "OUT OF SERVICE", "PICTURE")
    return [Grid([[Cell(each, "dim") for each in heads], *rows])]


def _seconds(ms: int) -> str:
    return f"{ms / 1_000:.1f} s"
