"""Recognition of faults that several nodes share, such as the outage of a remote database, and of their end.

A standby cannot test an application that it does not run, so only a failover shows whether a fault is local.
An application that *responds* answers its health check with an error, and may still serve some requests. Its
hierarchy is *degraded* from then until it is healthy again, and every node learns that from the owner.

Invariants:
- While a hierarchy is degraded, a resource that responds does not keep the address out of service
  (`HierarchyMachine`). At any other time, a resource must pass its health check before its dependents start.
- A standby's failure record ends early only if the same resource also failed on the owner, and the owner has
  since been healthy for `STABLE_MS`.
"""

from __future__ import annotations

from agent.core.context import NodeContext
from agent.core.enums import PeerStanding, Phase, ResourceState
from agent.core.ids import Instant, Tag, later
from agent.core.policy import move_backoff
from agent.core.policy.eligibility import active_failure
from agent.core.resources.machine import HierarchyMachine

# A start can succeed although the fault persists, so health counts only after a few checks.
STABLE_MS = 35_000


def observe(context: NodeContext, machine: HierarchyMachine, at: Instant) -> bool:
    """Follow the hierarchy's health on its owner. Return whether this node's failure record is obsolete."""
    state, name, me = machine.state.shared_fault, machine.spec.name, context.state.me
    register, moves = context.authority.register(name), machine.state.moves
    source = register.owner or register.previous
    if source in context.state.peers and (report := context.peer_report(source, name)) is not None:
        state.degraded_on = report.degraded_on
    state.began_here = state.degraded_on == me
    failure = active_failure(context, name, at)
    if failure is None and state.degraded_on is None and moves.trial_fault is None and not moves.setbacks:
        state.healthy_since, state.owner_failed_too = None, False
        return False
    is_healthy, failed = _owner_health(context, machine)
    state.owner_failed_too = failure is not None and (
        state.owner_failed_too or (register.owner != me and failure.tag in failed)
    )
    if failure is not None and failure.responded and state.degraded_on not in (None, me):
        state.owner_failed_too = True  # The hierarchy came to this node with the same symptom.
    if not is_healthy:
        state.healthy_since = None
        return False
    if register.owner == me:
        state.degraded_on, state.began_here = None, False
    if state.healthy_since is None:
        state.healthy_since = at
    if not context.deadlines.passed(later(state.healthy_since, STABLE_MS), at):
        return False
    move_backoff.end_fault(machine)
    return state.owner_failed_too


def mark_degraded(context: NodeContext, machine: HierarchyMachine) -> None:
    """Record that a resource responds with errors, if its hierarchy has been in service on this node."""
    if machine.state.arrived:
        machine.state.shared_fault.degraded_on, machine.state.shared_fault.began_here = context.state.me, True


def _owner_health(context: NodeContext, machine: HierarchyMachine) -> tuple[bool, list[Tag]]:
    """Return whether a live owner runs every resource that can move the hierarchy, and the failed ones."""
    owner = context.authority.register(machine.spec.name).owner
    if owner == context.state.me:
        phase, resources = machine.phase, machine.reports()
    elif (
        owner is not None
        and context.peer_status(owner) is PeerStanding.ALIVE
        and (report := context.peer_report(owner, machine.spec.name)) is not None
    ):
        phase, resources = report.phase, report.resources
    else:
        return False, []
    essential = {spec.tag for spec in machine.spec.resources if spec.failover}
    states = {resource.tag: resource.state for resource in resources if resource.tag in essential}
    failed = [tag for tag, state in states.items() if state is ResourceState.OSF]
    return phase is Phase.RUNNING and not failed and ResourceState.UNKNOWN not in states.values(), failed
