"""Converts the result of a `kage plan` simulation to a report, with timeline steps built from its notices."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from agent.api.analysis.timeline import TimedStep, actions, until_owned
from agent.api.reports import EventView, PlannedHierarchy, PlanReport, PlanStep, PlanWanted
from agent.api.views.events import event_view
from agent.core.effects import Notice
from agent.core.enums import Action
from agent.core.ids import HierarchyId, Instant, NodeId, PathId, Tag
from agent.core.messages import BringInService
from agent.plan.incidents import Incident, NodeLeaves, NodeLost, PathLost, ResourceFailed
from agent.plan.outcome import Course
from agent.services.what_if import Rehearsed
from agent.storage.notice_log import LoggedNotice


def incident(wanted: PlanWanted) -> Incident:
    """Convert a plan request, whose names are already validated, to the incident to simulate.

    Raise `ValueError` for an upgrade, which is simulated as one incident per node.
    """
    match wanted.event:
        case "node-lost":
            return NodeLost(NodeId(wanted.name))
        case "path-lost":
            return PathLost(PathId(wanted.name))
        case "resource-failed":
            return ResourceFailed(Tag(wanted.name))
        case "leave":
            return NodeLeaves(NodeId(wanted.name))
        case "upgrade":
            raise ValueError("an upgrade cannot be simulated as a single incident; it needs one per node")
        case "in-service":
            node = None if wanted.node is None else NodeId(wanted.node)
            return BringInService(hierarchy=HierarchyId(wanted.name), node=node)


def plan_report(event: str, name: str, rehearsed: Rehearsed, remarks: Sequence[str] = ()) -> PlanReport:
    """Convert a simulation result to a plan report with each hierarchy's predicted outcome and steps."""
    events = _events(rehearsed)
    refused = rehearsed.rehearsal.refused
    return PlanReport(
        event=event,
        name=name,
        refused=refused,
        remarks=list(remarks),
        hierarchies=[_hierarchy(course, events, rehearsed) for course in rehearsed.courses],
    )


def _events(rehearsed: Rehearsed) -> list[EventView]:
    """Return the notices of all simulated nodes as events, timed by the simulation's common clock."""
    numbered = enumerate(rehearsed.rehearsal.notices, 1)
    return [
        event_view(LoggedNotice(id_, at / 1_000, node, _moved(notice, at)))
        for id_, (at, node, notice) in numbered
    ]


def _moved(notice: Notice, at: int) -> Notice:
    return replace(notice, at=Instant(at))


def _hierarchy(course: Course, events: Sequence[EventView], rehearsed: Rehearsed) -> PlannedHierarchy:
    name = course.hierarchy.name
    steps = sorted(_steps(name, events, rehearsed), key=lambda step: step.start_ms)
    return PlannedHierarchy(
        hierarchy=name,
        before=course.before,
        after=course.after,
        out_ms=course.out_ms,
        why_not=course.why_not,
        steps=steps,
    )


def _steps(name: str, events: Sequence[EventView], rehearsed: Rehearsed) -> Iterator[PlanStep]:
    for event in events:
        if event.hierarchy != name:
            continue
        if event.kind == "resource-failed":
            yield _bar(TimedStep(f"quick-check {event.tag}", 0, event.at_ms), event.node)
        elif event.kind == "ownership-sought":
            node_events = [other for other in events if other.node == event.node]
            for step in until_owned(node_events, node_events.index(event)):
                yield _bar(step, event.node)
        for step in actions([event]):
            length = rehearsed.lengths.of(NodeId(event.node), Tag(event.tag or ""), Action(event.action))
            yield _bar(step, event.node, length.times)


def _bar(step: TimedStep, node: str, measured: int | None = None) -> PlanStep:
    return PlanStep(
        name=step.name,
        start_ms=step.began_ms,
        length_ms=step.ended_ms - step.began_ms,
        outcome=step.outcome,
        node=node,
        measured=measured,
    )
