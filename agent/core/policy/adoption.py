"""Adoption of a hierarchy after an agent restart, when the checks do not confirm that every resource runs."""

from agent.core.context import NodeContext
from agent.core.effects import CancelAction, Effect
from agent.core.enums import Action
from agent.core.ids import Instant, later
from agent.core.model import Resource
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Goal


def is_assumed_running(machine: HierarchyMachine, spec: Resource) -> bool:
    """Return whether to assume that a resource without a quick check runs, because other resources do.

    An agent must have been responsible for it since the boot, because a route or a link is active anyway.
    """
    record = machine.state.resources[spec.tag]
    may_run = record.activity is Activity.UNKNOWN and record.started is not False
    return may_run and not spec.is_detectable and machine.some_active


def needs_no_start(machine: HierarchyMachine) -> bool:
    """Return whether every resource is running, assumed to be running, or stopped by an operator."""
    if machine.state.goal is not Goal.PROBE:
        # After the probe, an unknown state means that the resource is being removed.
        return machine.all_active
    return all(
        resource.activity is Activity.ACTIVE or resource.stopped or is_assumed_running(machine, spec)
        for spec, resource in machine.resources()
    )


def probe_again(context: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Repeat inconclusive initial checks at their normal interval while this node may not start resources.

    The checks may show that the whole hierarchy is already running, in which case nothing has to be started.
    """
    effects = list[Effect]()
    if machine.state.goal is not Goal.PROBE or not machine.some_active:
        return effects
    for spec, resource in machine.resources():
        is_inconclusive = (
            resource.activity is Activity.UNKNOWN and resource.unknown_why and spec.is_detectable
        )
        is_idle = resource.running is None and not resource.stopped
        if is_inconclusive and is_idle and context.deadlines.passed(resource.check_at, at):
            resource.check_at = later(at, spec.check_interval_ms)
            effects.append(machine.start_action(spec, Action.CHECK, at))
    return effects


def cancel_probes(machine: HierarchyMachine) -> list[Effect]:
    """Cancel the running checks, so that starting the hierarchy does not wait for their results."""
    running = [
        resource.running
        for _, resource in machine.resources()
        if resource.running and not resource.running.cancelled
    ]
    for action in running:
        action.cancelled = True
    return [CancelAction(action.id) for action in running]
