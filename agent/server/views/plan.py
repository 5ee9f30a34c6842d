"""Converts the result of a `kage plan` simulation to a report, with timeline steps built from its notices."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from msgspec import structs

from agent.api.reports import EventView, PlannedHierarchy, PlanReport, PlanStep, PlanWanted, StatusReport
from agent.api.reports.commands import BystandersReport
from agent.api.reports.plans import ENDLESS_MS, InterruptionView
from agent.core.effects import Notice
from agent.core.enums import Action
from agent.core.ids import HierarchyId, Instant, NodeId, PathId, Tag
from agent.core.messages import BringInService
from agent.core.text.phrases import Text
from agent.health.history.timeline import TimedStep, action_steps, steps_until_owned
from agent.i18n import in_english
from agent.moves.stop_obstacles import Obstacle, describe_certain
from agent.plan.incidents import Incident, NodeLeaves, NodeLost, PathLost, ResourceFailed
from agent.plan.outcome import HierarchyOutcome
from agent.reconfig.consequences.interruptions import ClientImpact
from agent.server.views.events import event_view
from agent.services.what_if import SimulationResult
from agent.storage.notice_log import LoggedNotice


def to_incident(plan_request: PlanWanted) -> Incident:
    """Convert a plan request, whose names are already validated, to the incident to simulate.

    Raise `ValueError` for an upgrade, which is simulated as one incident per node.
    """
    match plan_request.event:
        case "node-lost":
            return NodeLost(NodeId(plan_request.name))
        case "path-lost":
            return PathLost(PathId(plan_request.name))
        case "resource-failed":
            return ResourceFailed(Tag(plan_request.name))
        case "leave":
            return NodeLeaves(NodeId(plan_request.name))
        case "upgrade":
            raise ValueError(
                "an upgrade cannot be simulated as a single incident, because "
                "each node's upgrade is a separate incident"
            )
        case "in-service":
            node = None if plan_request.node is None else NodeId(plan_request.node)
            return BringInService(hierarchy=HierarchyId(plan_request.name), node=node)


def refused_change(name: str, reason: Text) -> PlanReport:
    """Return the plan of a configuration change that the agents would reject."""
    phrase = None if isinstance(reason, str) else reason
    return PlanReport(
        event="config-apply", name=name, refused=in_english(reason), phrase=phrase, hierarchies=[]
    )


def plan_report(
    event: str, name: str, simulation: SimulationResult, remarks: Sequence[str] = (), *, quorum_loss: str = ""
) -> PlanReport:
    """Convert a simulation result to a plan report with each hierarchy's predicted outcome and steps."""
    events = _events(simulation)
    refused = simulation.simulation.rejection
    return PlanReport(
        event=event,
        name=name,
        refused=refused,
        remarks=[*remarks, *_assumptions(simulation)],
        quorum_loss=quorum_loss,
        hierarchies=[_planned_hierarchy(course, events, simulation) for course in simulation.courses],
    )


def interruption_views(impact: ClientImpact, outcomes: Sequence[HierarchyOutcome]) -> list[InterruptionView]:
    """Return the effects of a configuration change on clients, given the outcomes of its simulation."""
    return [
        InterruptionView(name=name, kind=kind, text=in_english(phrase), phrase=phrase)
        for name, kind, phrase in impact.find_interruptions(outcomes)
    ]


def with_client_impact(
    report: PlanReport, impact: ClientImpact, outcomes: Sequence[HierarchyOutcome]
) -> PlanReport:
    """Restate the plan of a configuration change from the clients' side, which the simulation ignores."""
    interruptions = interruption_views(impact, outcomes)

    def restate(planned: PlannedHierarchy) -> PlannedHierarchy:
        service = impact.running.get(HierarchyId(planned.hierarchy))
        kinds = {view.kind for view in interruptions if view.name == planned.hierarchy}
        if service is None or not kinds:
            return structs.replace(planned, out_ms=0)
        # The simulation has no figure for a hierarchy of which only a part is in service.
        out_ms = max(planned.out_ms if planned.before else 0, int("outage" in kinds))
        if "lost" in kinds and planned.after is not None:
            out_ms = ENDLESS_MS
        return structs.replace(planned, before=planned.before or service.node, out_ms=out_ms)

    return structs.replace(
        report, hierarchies=[*map(restate, report.hierarchies)], interruptions=interruptions
    )


def with_readiness(report: PlanReport, status: StatusReport, unready_target: str) -> PlanReport:
    """Add to a plan what is known against the nodes that would take over, which the simulation ignores.

    `unready_target` is the result of the checks that a real move would make.
    """
    targets = {(item.hierarchy, item.after) for item in report.hierarchies if item.after != item.before}
    remarks = [
        f"{node} was not ready for {hierarchy.name} at its last check, so its takeover may fail: {problem}. "
        f"See `kage ready {hierarchy.name}`."
        for hierarchy in status.hierarchies
        for node, view in hierarchy.nodes.items()
        for problem in view.shortfalls
        if (hierarchy.name, node) in targets and problem not in unready_target
    ]
    return structs.replace(report, unready_target=unready_target, remarks=[*remarks, *report.remarks])


def with_obstacles(report: PlanReport, obstacles: Sequence[Obstacle]) -> PlanReport:
    """Add to a plan the obstacles on the owner, because the simulation assumes that every stop succeeds."""
    remarks = [
        f"The stop on the owner may fail: {obstacle}." for obstacle in obstacles if not obstacle.certain
    ]
    return structs.replace(report, obstacles=describe_certain(obstacles), remarks=[*remarks, *report.remarks])


def with_bystanders(report: PlanReport, searches: Sequence[BystandersReport]) -> PlanReport:
    """Add to a plan the processes that its moves will terminate."""
    remarks = [f"{found.text[0].upper()}{found.text[1:]}." for found in searches if found.text]
    return structs.replace(report, remarks=[*remarks, *report.remarks])


def _assumptions(simulation: SimulationResult) -> list[str]:
    return [
        f"{node} is leaving the cluster, so this plan assumes that its host shuts down."
        for node in simulation.simulation.already_departing
    ]


def _events(simulation: SimulationResult) -> list[EventView]:
    """Return the notices of all simulated nodes as events, timed by the simulation's common clock."""
    numbered = enumerate(simulation.simulation.notices, 1)
    return [
        event_view(LoggedNotice(id_, at / 1_000, node, _with_time(notice, at)), with_output=True)
        for id_, (at, node, notice) in numbered
    ]


def _with_time(notice: Notice, at: int) -> Notice:
    return replace(notice, at=Instant(at))


def _planned_hierarchy(
    course: HierarchyOutcome, events: Sequence[EventView], simulation: SimulationResult
) -> PlannedHierarchy:
    name = course.hierarchy.name
    steps = sorted(_steps(name, events, simulation), key=lambda step: step.start_ms)
    return PlannedHierarchy(
        hierarchy=name,
        before=course.before,
        after=course.after,
        out_ms=course.downtime_ms,
        why_not=course.outage_reason,
        steps=steps,
    )


def _steps(name: str, events: Sequence[EventView], simulation: SimulationResult) -> Iterator[PlanStep]:
    for event in events:
        if event.hierarchy != name:
            continue
        if event.kind == "resource-failed":
            yield _plan_step(TimedStep(f"quick-check {event.tag}", 0, event.at_ms), event.node)
        elif event.kind == "ownership-sought":
            node_events = [other for other in events if other.node == event.node]
            for step in steps_until_owned(node_events, node_events.index(event)):
                yield _plan_step(step, event.node)
        for step in action_steps([event]):
            length = simulation.durations.estimate_action(
                NodeId(event.node), Tag(event.tag or ""), Action(event.action)
            )
            yield _plan_step(step, event.node, length.sample_count)


def _plan_step(step: TimedStep, node: str, measured: int | None = None) -> PlanStep:
    return PlanStep(
        name=step.name,
        start_ms=step.start_ms,
        length_ms=step.end_ms - step.start_ms,
        outcome=step.outcome,
        node=node,
        measured=measured,
    )
