"""Causes a real failure or switchover, measures the outage, and compares it with the plan.

Invariants:
- A drill does not start during maintenance, or if the plan predicts that a hierarchy would stay out of
  service. `--force` overrides only an outage that is due to a loss of quorum.
- A drill does not start without the operator's confirmation.
- The injected fault is undone afterwards. With `--back`, hierarchies also return to their original nodes.
  If this process ends early, the agents do both (see `agent.services.drills.cleanup`).
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.event_filter import MAX_LIMIT, HistoryQuery
from agent.api.reports import (
    AvailabilityView,
    DrilledHierarchy,
    DrillReport,
    DrillWanted,
    HierarchyView,
    PlannedHierarchy,
    PlanReport,
    PlanWanted,
    StatusReport,
)
from agent.api.reports.drills import DRILL_HOLD_MS
from agent.api.reports.plans import EventName
from agent.config.toml.host_port import HostPort
from agent.guided.outage_probe import CONNECT_TIMEOUT_S, OutageProbe
from agent.guided.port_probe import PortProbe
from agent.health.drill_maintenance import maintenance_conflict
from agent.health.goals import Goal, Observation
from agent.health.history.timeline import with_stop_steps
from agent.terminal import exits
from agent.terminal.output import confirm_by_typing, describe_refusal, print_error
from agent.terminal.plan import plan_page
from agent.terminal.screen import Screen
from agent.terminal.waiting.goals import await_hierarchy, observe
from agent.terminal.waiting.kills import KillReporter
from agent.terminal.waiting.moves import MoveWatcher
from agent.terminal.waiting.polling import Waiter, WaitOptions
from agent.terminal.waiting.standby import choose_standby

# Query the history from this long before the drill, because the outage of a lost node is dated from its
# last heartbeat.
LOOKBACK_S = 1.0
CONFIRMATION_WARNINGS = {
    "node-lost": "The drill will hard-reset the host {name}.",
    "path-lost": "The comm path {name} will be down between all nodes for a few seconds.",
    "resource-failed": (
        "The resource {name} will be treated as failed. Its hierarchy will stop, and start on another node."
    ),
    "in-service": "The service will be switched over to another node.",
    "leave": "{name} will hand over everything it runs, as at a shutdown. Then its agent will restart.",
}


@dataclass(frozen=True, kw_only=True)
class DrillOptions(WaitOptions):
    """The options of a drill."""

    socket: Path
    timeout: int
    event: EventName
    name: str  # The node, comm path, resource or hierarchy to which the event happens.
    node: str | None = None  # The target of a switchover. The default is the best standby.
    back: bool = False  # Return the hierarchies to their original nodes afterwards.
    yes: bool = False  # Start without a confirmation.
    force: bool = False  # Start despite a loss of quorum, an obstacle or an unready target.
    skip_in_maintenance: bool = False  # Succeed if maintenance prevents the drill.
    client: HostPort | None = None  # The address at which to measure the outage that clients see.


def run_drill(options: DrillOptions, on_arrival: Callable[[], object] | None = None) -> DrillReport | int:
    """Run a drill and return its saved report. If it does not start, print why and return the exit code.

    `on_arrival` runs between a successful takeover and the switchback.
    """
    client, screen = AgentClient(options.socket), Screen.for_stdout()
    status = client.status()
    node = options.node or (
        choose_standby(client, status, options.name) if options.event == "in-service" else None
    )
    request = PlanWanted(event=options.event, name=options.name, node=node)
    if conflict := maintenance_conflict(status, request):
        print_error(f"{'skipped' if options.skip_in_maintenance else 'cannot start'} the drill: {conflict}")
        return exits.OK if options.skip_in_maintenance else exits.REFUSED
    plan = client.plan(request)
    probe = PortProbe(options.client) if options.client is not None else None
    if reason := _refusal_reason(plan, probe, force=options.force):
        print_error(f"cannot start the drill: {reason}", "`kage plan` shows what would happen")
        return exits.REFUSED
    if not options.json:
        screen.show(plan_page(plan, width=screen.width, bar="░" if screen.terminal else "-"))
    if not options.yes and not _confirm(client, plan):
        return exits.REFUSED
    before = client.status()
    start_time, goals = before.time, _goals(MoveWatcher(client, before), plan)
    kills = KillReporter(client)
    with ExitStack() as probing:
        probing.enter_context(probe or nullcontext())
        response = client.drill(_drill_request(options, node, is_inspected=on_arrival is not None))
        if not response.accepted:
            print_error(describe_refusal(response), "`kage status` shows the current state")
            return exits.REFUSED
        results = _await_results(client, options, plan, before, goals=goals)
        results = _await_test_client(probe, options, results)
        if all(result.reached for result in results):
            probing.close()  # Only the outage of a failed drill lasts until the end of the switchback.
            if on_arrival is not None:
                on_arrival()
        if options.back:
            results = [replace(result, returned=_switch_back(client, options, result)) for result in results]
            results = [_with_whole_outage(client, plan.event, result, start_time) for result in results]
    kills.report()
    report = DrillReport(
        event=plan.event,
        name=plan.name,
        start_time=start_time,
        hierarchies=results,
        client_out_ms=probe.longest_gap_ms if probe is not None else None,
    )
    return client.keep_drill(report)


def _await_test_client(
    probe: OutageProbe | None, options: DrillOptions, results: list[DrilledHierarchy]
) -> list[DrilledHierarchy]:
    """Wait until the test client connects after a successful move, and fail the results if it does not."""
    has_failed = not all(result.reached for result in results)
    if probe is None or has_failed or probe.wait_until_reachable(options.timeout / 1_000):
        return results
    fault = f"but the test client cannot connect to {options.client}"
    return [replace(result, reached=False, text=f"{result.text}, {fault}") for result in results]


def _with_whole_outage(
    client: AgentClient, event: str, result: DrilledHierarchy, start_time: float
) -> DrilledHierarchy:
    """Measure the outage of a failed drill again, because it has lasted until the switchback."""
    if result.reached:
        return result
    query = HistoryQuery(since=start_time - LOOKBACK_S)
    views = (
        view for view in client.availability(query).hierarchies if view.hierarchy == result.planned.hierarchy
    )
    return replace(
        result, out_ms=max([result.out_ms, *(_outage_ms(event, view, start_time) for view in views)])
    )


def _drill_request(options: DrillOptions, node: str | None, *, is_inspected: bool = False) -> DrillWanted:
    """Build the request that starts the drill. Its undoing awaits the test client or an inspection."""
    return DrillWanted(
        event=options.event,
        name=options.name,
        node=node,
        force=options.force,
        back=options.back,
        timeout_ms=options.timeout,
        hold_ms=DRILL_HOLD_MS + (options.timeout if is_inspected or options.client is not None else 0),
    )


def _affected_hierarchies(plan: PlanReport) -> list[PlannedHierarchy]:
    """Return the in-service hierarchies that the drill is planned to interrupt or move.

    For a "path-lost" drill, return all in-service hierarchies, to verify that none of them moves.
    """
    serving = [planned for planned in plan.hierarchies if planned.before is not None]
    if plan.event == "path-lost":
        return serving
    return [planned for planned in serving if planned.out_ms or planned.before != planned.after]


def _refusal_reason(plan: PlanReport, probe: OutageProbe | None, *, force: bool) -> str:
    """Return why the drill must not start, or "" if it may."""
    if plan.refused:
        return plan.refused
    if plan.quorum_loss and not force:
        return f"{plan.quorum_loss}. Bring the missing voters back first, or add --force to continue anyway"
    if (problem := plan.obstacles or plan.unready_target) and not force:
        return f"{problem}. Fix the problem first, or add --force to continue anyway"
    for planned in plan.hierarchies:
        if planned.after is None and planned.before is not None and not plan.quorum_loss:
            return f"{planned.hierarchy} would stay out of service: {planned.why_not}"
        if plan.event == "path-lost" and (planned.out_ms or planned.before != planned.after):
            return f"{planned.hierarchy} would fail over, because no other comm path is up"
    if not _affected_hierarchies(plan):
        return "the drill would not affect any in-service hierarchy, so there is nothing to measure"
    if probe is not None and not probe.can_connect():
        return f"cannot connect to the --client address from this node within {CONNECT_TIMEOUT_S:g} s"
    return ""


def _confirm(client: AgentClient, plan: PlanReport) -> bool:
    """Ask the operator to confirm the drill, warning about target standbys that are not known to be ready."""
    if not sys.stdin.isatty():
        print_error(
            "confirmation is required, but standard input is not a terminal", "to continue, add --yes"
        )
        return False
    targets = {(planned.hierarchy, planned.after) for planned in _affected_hierarchies(plan)}
    unready = [
        f"{standby.node} is not known to be ready to take over {view.hierarchy}. See `kage ready`."
        if not standby.ready
        else f"{standby.node}: {'; '.join(standby.remarks)}."
        for view in client.ready()
        for standby in view.standbys
        if (view.hierarchy, standby.node) in targets and (standby.remarks or not standby.ready)
    ]
    if confirm_by_typing(
        plan.name, "\n".join([*unready, CONFIRMATION_WARNINGS[plan.event].format(name=plan.name)])
    ):
        return True
    print_error("not confirmed; the drill was not started")
    return False


def _goals(moves: MoveWatcher, plan: PlanReport) -> dict[str, Goal]:
    """Return the goal of each affected hierarchy. Only a planned move can end in a rollback."""
    return {
        planned.hierarchy: moves.arrival(
            planned.hierarchy, planned.after, may_roll_back=plan.event in {"in-service", "leave"}
        )
        for planned in _affected_hierarchies(plan)
    }


def _await_results(
    client: AgentClient,
    options: DrillOptions,
    plan: PlanReport,
    before: StatusReport,
    *,
    goals: dict[str, Goal],
) -> list[DrilledHierarchy]:
    """Wait until each hierarchy affected by a drill runs on its planned node, and return the results."""
    start_time = before.time
    affected, waiter = _affected_hierarchies(plan), Waiter.from_options(options)
    path_error = _await_path_recovery(waiter, client, plan.name) if plan.event == "path-lost" else ""
    results = [await_hierarchy(waiter, client, name, goal) for name, goal in goals.items()]
    if plan.event == "resource-failed":
        # Clear the injected failure, so that the node is eligible again.
        client.recover(plan.name, keep_trials=True)
    since = start_time - LOOKBACK_S
    availability = {
        view.hierarchy: view for view in client.availability(HistoryQuery(since=since)).hierarchies
    }
    events = client.history(HistoryQuery(since=since, limit=MAX_LIMIT)).events
    timelines = client.all_timelines(HistoryQuery(since=since, limit=100)).timelines
    moves = [
        with_stop_steps(timeline, events, start_time) for timeline in timelines if plan.event != "path-lost"
    ]
    return [
        DrilledHierarchy(
            planned=planned,
            reached=result.reached and not path_error,
            text=path_error or result.text,
            out_ms=_outage_ms(plan.event, availability[planned.hierarchy], start_time),
            timeline=next((move for move in moves if move.hierarchy == planned.hierarchy), None),
        )
        for planned, result in zip(affected, results, strict=True)
    ]


def _outage_ms(event: str, availability: AvailabilityView, start_time: float) -> int:
    """Return how long a hierarchy was out of service since the start of the drill, in milliseconds.

    For "resource-failed", the outage is counted from the start of the drill, because a failed resource is
    already unusable before a quick check detects the failure.
    """
    spans = [
        (max(start_time, span.since_time), span.since_time + span.length_s) for span in availability.spans
    ]
    if event == "resource-failed" and spans:
        spans = [(start_time, spans[-1][1])]
    return round(1_000 * sum(max(0, until - since) for since, until in spans))


def _await_path_recovery(waiter: Waiter, client: AgentClient, path: str) -> str:
    """Wait until a comm path has gone down and come up again. Return "", or an error text on timeout."""
    was_down = False

    def has_recovered(status: StatusReport) -> Observation:
        nonlocal was_down
        is_down = any(
            view.name == path and view.state != "up" for node in status.nodes for view in node.paths
        )
        was_down |= is_down
        return Observation(reached=was_down and not is_down, text=f"{path} is {'down' if is_down else 'up'}")

    result, _ = waiter.until(client.status, has_recovered)
    if result.reached:
        return ""
    return (
        f"timed out waiting for comm path {path} to come back up after the drill"
        if was_down
        else f"the drill timed out before comm path {path} was reported as down"
    )


def _switch_back(client: AgentClient, options: DrillOptions, drilled: DrilledHierarchy) -> str:
    """Switch a hierarchy back to its original node after a drill, once that node is eligible.

    Return "" on success, or the reason for the failure.
    """
    name, node = drilled.planned.hierarchy, drilled.planned.before
    if node in {None, drilled.planned.after}:
        return ""

    def can_take(hierarchy: HierarchyView) -> Observation:
        is_eligible = hierarchy.owner == node or hierarchy.nodes[node or ""].eligible
        return Observation(reached=is_eligible or hierarchy.maintenance is not None)

    waiter = Waiter.from_options(options)
    eligibility, status = waiter.until(client.status, lambda status: observe(status, name, can_take))
    if not eligibility.reached:
        return eligibility.text
    if conflict := maintenance_conflict(status, PlanWanted(event="in-service", name=name)):
        return conflict
    goal = MoveWatcher(client, status).arrival(name, node)
    try:
        response = client.bring_in_service(name, node)
    except ApiError as error:
        return error.text
    if not response.accepted:
        return response.text
    result = await_hierarchy(waiter, client, name, goal)
    return "" if result.reached else result.text
