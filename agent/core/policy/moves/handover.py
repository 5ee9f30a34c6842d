"""The former owner's part in a planned move: it remains the way back until the target has answered.

`policy.moves.rollback` is the target's part, and `policy.failures.stop_failure` aborts a move whose stop
fails.

Invariants:
- While a handover is pending, neither the node's maintenance nor its `kage leave` makes it ineligible for
  that hierarchy. A host shutdown does.
- On a node that is leaving or in maintenance, a handover lasts until the client paths to the target answer,
  so that the target can return the hierarchy. Every other node is the way back in any case.
- A node that is being emptied offers a returned hierarchy once to each other standby, and then starts it.
- If a move or a stop of a `kage leave` fails, the whole leave is revoked. Hierarchies that have moved stay
  where they are, and those that the leave only stopped start again.
- A leave that has succeeded is never revoked.
"""

from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import RUNS, Phase, ResourceState
from agent.core.ids import HierarchyId, Instant, NodeId, later
from agent.core.policy import ordering
from agent.core.policy.ownership.eligibility import ineligibility
from agent.core.policy.planned import maintenance
from agent.core.state import Goal, Handover
from agent.core.text.phrases import message

RESTART_WINDOW_MS = 60_000  # how long a revoked leave tries to take back a hierarchy in maintenance
FIRST_RESULT_TIMEOUT_MS = 60_000  # how long a handover waits for probes, once the target runs the hierarchy
FAILING_PATH_TIMEOUT_MS = 600_000  # how long it waits while a probe fails


def begin(context: NodeContext, name: HierarchyId, to: NodeId | None) -> None:
    """Record that a planned stop hands the hierarchy to `to`, unless that is None or this node."""
    hierarchy, term = context.machines[name].state, context.authority.register(name).term
    paths = (path for path in context.state.client_paths if path.tag in hierarchy.resources)
    old = hierarchy.handover or Handover(term, is_probed=any(path.result != "unverified" for path in paths))
    if to is None or to == context.state.me:
        hierarchy.handover = None
    else:
        hierarchy.handover = old
        old.term, old.tried = term, old.tried if to in old.tried else (*old.tried, to)


def review(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """End a pending handover once a peer serves the hierarchy, or the hierarchy is not meant to start."""
    hierarchy, register = context.machines[name].state, context.authority.register(name)
    if hierarchy.handover is None:
        return []
    stays_down = register.held or maintenance.keeps_stopped(context.state, name)
    if not (stays_down or _has_arrived(context, name, register.owner, at)):
        return []
    hierarchy.handover = None
    # A stale record matters only if it would exempt the next agent from this node's maintenance.
    is_stored = maintenance.node_record(context.state, context.state.me) is not None
    return [context.authority.persist()] if is_stored else []


def _has_arrived(context: NodeContext, name: HierarchyId, owner: NodeId | None, at: Instant) -> bool:
    """Return whether a peer serves the hierarchy, or owns it and waits for one that is not on its way."""
    if owner is None or owner not in context.state.peers:
        return False
    machine, report = context.machines[name], context.peer_report(owner, name)
    if report is not None and report.phase is Phase.STARTING:
        # The failure of an optional resource causes no rollback, but the phase does not advance.
        optional = {spec.tag for spec in machine.spec.resources if not machine.is_essential(spec)}
        missing = [resource for resource in report.resources if resource.state not in RUNS]
        return bool(missing) and all(
            resource.state is ResourceState.OSF and resource.tag in optional for resource in missing
        )
    if report is not None and report.phase is Phase.RUNNING:
        return not _awaits_clients(context, name, owner, at, moves_to=report.moves_to)
    awaited = (context.machines[other].state for other in ordering.not_running(context, name))
    return any(not (other.handover or other.leaving or other.goal is Goal.UP) for other in awaited)


def _awaits_clients(
    context: NodeContext, name: HierarchyId, owner: NodeId, at: Instant, *, moves_to: NodeId | None
) -> bool:
    """Return whether this emptied node must remain the way back, although `owner` runs the hierarchy."""
    state, hierarchy = context.state, context.machines[name].state
    pending, target = hierarchy.handover, state.peers[owner]
    is_emptied = state.leave is not None or maintenance.node_record(state, state.me) is not None
    can_return = not hierarchy.hands_off
    if not (pending and target.report and is_emptied and can_return) or ineligibility(context, name, at):
        return False
    context.deadlines.reevaluate_unless_skipped()  # The result of a probe marks no hierarchy as dirty.
    since = pending.running_since.setdefault(owner, at)
    mine, theirs = (
        [path for path in paths if path.owner == owner and path.tag in hierarchy.resources]
        for paths in (state.client_paths, target.report.client_paths)
    )
    if moves_to == state.me or any(path.result in {"pending", "failed"} for path in (*mine, *theirs)):
        return not context.deadlines.passed(later(since, FAILING_PATH_TIMEOUT_MS), at)
    # The target reports that it runs the hierarchy before it reports any path.
    is_on_trial = any(path.returns_to == state.me for path in theirs) if theirs else pending.is_probed
    return is_on_trial and not context.deadlines.passed(later(since, FIRST_RESULT_TIMEOUT_MS), at)


def fail(context: NodeContext, name: HierarchyId, at: Instant) -> None:
    """End a move that leaves the hierarchy on this node, and have the next step revoke a `kage leave`."""
    context.machines[name].state.handover = None
    if context.state.leave is not None:
        context.state.leave.failed = name
        context.deadlines.passed(later(at, 1), at)


def revoke_failed_leave(context: NodeContext, at: Instant) -> list[Effect]:
    """Make this node an ordinary member again if a part of its `kage leave` has failed."""
    state, leave = context.state, context.state.leave
    if leave is None or state.stopping:
        return []
    if leave.failed is None:
        machines = context.machines.values()
        if all(item.is_down and not (item.state.leaving or item.state.handover) for item in machines):
            state.leave = None
        return []
    state.departing, state.leave = False, None
    for name, machine in context.machines.items():
        leaving, register = machine.state.leaving, context.authority.register(name)
        if name not in leave.served or register.held or maintenance.keeps_stopped(state, name):
            continue
        if leaving is not None and leaving.planned and leaving.successor is None and not leaving.held:
            leaving.successor = state.me
        elif machine.state.hands_off and register.owner is None and register.successor is None:
            machine.state.candidacy.wanted_until = later(at, RESTART_WINDOW_MS)
    text = message("leave-revoked", node=state.me, hierarchy=leave.failed)
    return [notify(at, Kind.LEAVE_REVOKED, Severity.WARNING, text)]
