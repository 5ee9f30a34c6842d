"""Start and stop order between hierarchies (`waits_for`), wherever in the cluster they run.

The order does not affect ownership: a node takes a hierarchy over as usual, and then delays its start.

Invariants:
- A hierarchy starts only while every hierarchy that it waits for is in service, unless an operator overrides
  the order. Adoption and local recovery do not wait.
- The order never stops a hierarchy. An optional move or restart is not started if the hierarchy could not
  start again.
- A planned stop waits, for a limited time, for the dependent hierarchies that are stopping too. A stop after
  a failure or a loss of authority never waits.
"""

from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import PeerStanding, Phase, Reason, ResourceState
from agent.core.ids import NEVER, HierarchyId, Instant, later
from agent.core.messages import HierarchyReport
from agent.core.policy import adoption
from agent.core.policy.planned import shutdown
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal, PendingRelease
from agent.core.text.phrases import message


def not_running(context: NodeContext, name: HierarchyId) -> list[HierarchyId]:
    """Return the hierarchies that this one waits for and that are not known to be in service."""
    return [other for other in context.machines[name].spec.waits_for if not _is_running(context, other)]


def move_obstacle(context: NodeContext, name: HierarchyId) -> str:
    """Return why the order would keep the hierarchy from starting again after a stop, or ""."""
    missing = ", ".join(not_running(context, name))
    return f"once stopped, {name} would not start until {missing} is in service" if missing else ""


def is_leaving(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether this node is about to stop a hierarchy that is part of an order."""
    machine = context.machines[name]
    if machine.state.leaving is None and not context.state.departing:
        return False
    return machine.state.goal is Goal.UP and bool(machine.spec.waits_for or _dependents(context, name))


def delay_start(context: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect] | None:
    """Return the effects of waiting if the owner must not start the hierarchy yet, and otherwise None."""
    hierarchy, wait = machine.state, machine.state.order
    if not machine.spec.waits_for:
        return None
    awaited = tuple(
        other
        for other in machine.spec.waits_for
        if not _is_running(context, other) or _is_stopping(context, other)
    )
    if not awaited or _is_exempt(machine) or at < wait.ignored_until:
        wait.since, wait.ignored_until = None, NEVER
        return None
    hierarchy.candidacy.waits_for, hierarchy.candidacy.awaited = Reason.START_ORDER, awaited
    effects, names = adoption.probe_again(context, machine, at), ", ".join(awaited)
    term = context.authority.register(machine.spec.name).term
    if wait.since is None or wait.term != term:
        wait.since, wait.term, wait.alarmed = at, term, False
        effects.append(
            machine.notify(at, Kind.ORDER_WAIT, Severity.INFO, message("start-waits", names=names))
        )
    alarm_at = later(wait.since, context.state.cluster.startup_grace_ms)
    if not wait.alarmed and context.deadlines.passed(alarm_at, at):
        wait.alarmed = True
        text = message("start-still-waits", names=names, hierarchy=machine.spec.name)
        effects.append(machine.notify(at, Kind.ORDER_WAIT, Severity.ALARM, text))
    return effects


def stop_in_order(
    context: NodeContext, machine: HierarchyMachine, leaving: PendingRelease, at: Instant
) -> list[Effect]:
    """Stop the hierarchy for a planned release, or keep monitoring it while its dependents stop."""
    hierarchy, name = machine.state, machine.spec.name
    hierarchy.candidacy.waits_for, hierarchy.candidacy.awaited = None, ()
    is_serving = hierarchy.goal is Goal.UP and hierarchy.arrived and hierarchy.trouble is None
    if not is_serving or not (dependents := _dependents(context, name)):
        return machine.set_goal(Goal.DOWN, at)
    if leaving.since is None:
        leaving.since = at
    # Dependents may decide to stop later in this step or, if all hosts shut down, a moment later elsewhere.
    notice_ms = 1
    if context.state.departing and any(_owner_report(context, other) is not None for other in dependents):
        notice_ms = context.state.cluster.heartbeat.dead_after_ms
    if awaited := tuple(other for other in dependents if _is_stopping(context, other)):
        if context.deadlines.passed(later(leaving.since, _stop_timeout_ms(context, name)), at):
            text = message("stop-waits-no-longer", names=", ".join(awaited))
            return [
                machine.notify(at, Kind.ORDER_WAIT, Severity.WARNING, text),
                *machine.set_goal(Goal.DOWN, at),
            ]
        hierarchy.candidacy.waits_for, hierarchy.candidacy.awaited = Reason.STOP_ORDER, awaited
    elif context.deadlines.passed(later(leaving.since, notice_ms), at):
        return machine.set_goal(Goal.DOWN, at)
    return machine.monitor(at)


def awaits_local_stops(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether a stopping agent must first finish stopping dependents of this running hierarchy.

    Such an agent does not wait for dependents on other nodes. The remove timeouts limit the wait.
    """
    return context.machines[name].state.goal is Goal.UP and any(
        shutdown.finishes_move(context, other) and not context.machines[other].is_down
        for other in _dependents(context, name)
    )


def _stop_timeout_ms(context: NodeContext, name: HierarchyId) -> int:
    """Return how long a stop may wait: the longest graceful stop at each level of dependents, added up."""
    timeout_ms, level = 0, _dependents(context, name)
    while level:
        specs = [context.machines[other].spec for other in level]
        timeout_ms += max(spec.remove_ms + spec.stop_overtime_ms for spec in specs)
        level = list({dependent for other in level for dependent in _dependents(context, other)})
    return timeout_ms


def _dependents(context: NodeContext, name: HierarchyId) -> list[HierarchyId]:
    return [spec.name for spec in context.state.cluster.hierarchies if name in spec.waits_for]


def _is_exempt(machine: HierarchyMachine) -> bool:
    """Return whether the hierarchy is being adopted, or resumes after a cancelled stop."""
    if machine.state.goal is Goal.PROBE:
        return machine.state.hands_off or adoption.needs_no_start(machine)
    return not machine.is_down


def _is_running(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether the hierarchy has started on its owner, and no resource that can move it has failed."""
    machine = context.machines[name]
    if context.authority.register(name).owner == context.state.me:
        if machine.state.goal is not Goal.UP or not (machine.state.arrived or machine.all_active):
            return False
        resources = machine.reports()
    elif (report := _owner_report(context, name)) is not None and report.phase is Phase.RUNNING:
        resources = report.resources
    else:
        return False
    failed = {resource.tag for resource in resources if resource.state is ResourceState.OSF}
    return not any(spec.failover and spec.tag in failed for spec in machine.spec.resources)


def _is_stopping(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether a live owner is stopping the hierarchy, or is about to."""
    owner = context.authority.register(name).owner
    if owner == context.state.me:
        phase, leaving = context.machines[name].phase, is_leaving(context, name)
    elif owner is not None and (report := _owner_report(context, name)) is not None:
        if context.peer_status(owner) is not PeerStanding.ALIVE:
            return False
        phase, leaving = report.phase, report.leaving
    else:
        return False
    return phase is Phase.STOPPING or (leaving and phase is not Phase.STUCK)


def _owner_report(context: NodeContext, name: HierarchyId) -> HierarchyReport | None:
    """Return the report of the peer that owns the hierarchy, if it is alive or left it running unattended."""
    register = context.authority.register(name)
    owner = register.owner
    if owner is None or owner not in context.state.peers:
        return None
    is_current = register.unattended or context.peer_status(owner) is PeerStanding.ALIVE
    return context.peer_report(owner, name) if is_current else None
