"""Distinguishes planned stops and starts from those that a failure causes."""

from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity
from agent.core.events import DrainChanged
from agent.core.ids import HierarchyId, Tag
from agent.core.policy.planned import maintenance
from agent.core.resources.machine import HierarchyMachine
from agent.core.text.phrases import message


def is_in_progress(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether this node owns the hierarchy, and stops or starts it as planned work."""
    hierarchy = context.machines[name].state
    if hierarchy.leaving is not None:
        return hierarchy.leaving.planned
    is_first_attempt = hierarchy.planned_start and hierarchy.trouble is None and not hierarchy.tries
    return is_first_attempt and context.authority.register(name).owner == context.state.me


def stops_resource(context: NodeContext, machine: HierarchyMachine, tag: Tag) -> bool:
    """Return whether the stop of a resource on this node is planned work, which includes a host shutdown."""
    hierarchy = machine.state
    if hierarchy.leaving is None:
        return hierarchy.resources[tag].is_excluded
    return hierarchy.leaving.planned or context.state.departing


def is_release_planned(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether the hierarchy has no owner because it is new, or because planned work released it."""
    register, state = context.authority.register(name), context.state
    if register.owner is not None:
        return False
    if register.held or register.term == 0 or maintenance.keeps_stopped(state, name):
        return True
    if context.machines[name].state.planned_start:
        return True
    if register.successor is None or register.previous not in state.peers:
        return False
    report = context.peer_report(register.previous, name)
    return report is not None and report.failed is None


def record_drain(context: NodeContext, event: DrainChanged) -> list[Effect]:
    """Record for the status and the event log whether a stopping hierarchy still serves its clients."""
    if (machine := context.machines.get(event.hierarchy)) is None:
        return []
    machine.state.draining = event.serving
    text = message("move-drain-begun") if event.serving else message("move-drain-ended")
    return [machine.notify(event.at, Kind.MOVE_DRAIN, Severity.INFO, text)]
