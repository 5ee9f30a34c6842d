"""Rollback of a planned move whose target does not bring the hierarchy in service.

A restore with an unknown result is normally retried without limit. After a planned move, however, the
previous owner is known to have run the hierarchy moments ago, so the target hands it back.

Invariants:
- A move counts as planned only if the previous owner was eligible when it released the hierarchy to this
  node. A rollback records a failure, and is therefore never rolled back itself.
- A failover is rolled back only if the application still responded (`policy.failures.shared_faults`), and no
  eligible node is left to try.
- Nothing is rolled back once the hierarchy has been in service on this node.
- A restore that is in progress may be advancing, and its own timeout limits it. It is therefore interrupted
  only if it is a retry and this node is known to have no access to AWS.
- If AWS does not respond to the previous owner either, the target keeps the hierarchy and retries. It may
  already be serving clients, because AWS can apply a change without confirming it.
"""

from agent.core.context import NodeContext
from agent.core.events import RollbackAssessed
from agent.core.ids import Instant, NodeId, later
from agent.core.model import Resource
from agent.core.policy.ownership.eligibility import eligible_peers, is_fallback
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, PlannedArrival

EARLY_TIMEOUT_MS = 30_000  # the limit for a restore if only the previous owner has access to AWS


def record_origin(context: NodeContext, machine: HierarchyMachine) -> None:
    """Record, before a takeover, the node to which a move to this node can be rolled back."""
    name, me = machine.spec.name, context.state.me
    register = context.authority.register(name)
    machine.state.arrival = None
    if register.successor != me or register.previous is None or register.previous == me:
        return
    report = context.peer_report(register.previous, name)
    if report is not None and report.eligible:
        machine.state.arrival = PlannedArrival(register.previous)
    elif (origin := machine.state.shared_fault.degraded_on) is not None and is_fallback(
        context, name, origin
    ):
        machine.state.arrival = PlannedArrival(origin)


def record_assessment(context: NodeContext, event: RollbackAssessed) -> None:
    """Record whether the rollback of a planned move to this node would help."""
    machine = context.machines.get(event.hierarchy)
    if machine is not None and machine.state.arrival is not None:
        machine.state.arrival.helps = event.helps


def timeout_ms(machine: HierarchyMachine, spec: Resource) -> int:
    """Return how long a restore may remain without a result before the move is rolled back."""
    arrival, restore_ms = machine.state.arrival, spec.limits.restore_ms
    return min(restore_ms, EARLY_TIMEOUT_MS) if arrival is not None and arrival.helps else restore_ms


def target(context: NodeContext, machine: HierarchyMachine, at: Instant) -> NodeId | None:
    """Return the previous owner if a move to this node is unfinished and can be rolled back."""
    arrival = machine.state.arrival
    if arrival is None or machine.state.arrived:
        return None
    eligible = eligible_peers(context, machine.spec.name, at)
    is_last_choice = not eligible and is_fallback(context, machine.spec.name, arrival.origin)
    return arrival.origin if arrival.origin in eligible or is_last_choice else None


def overdue_resource(context: NodeContext, machine: HierarchyMachine, at: Instant) -> Resource | None:
    """Return a resource that is being retried, and whose first restore started `timeout_ms` ago."""
    arrival = machine.state.arrival
    if arrival is None or arrival.helps is False:
        return None
    for spec, record in machine.resources():
        since = arrival.first_attempts.get(spec.tag)
        if since is not None and record.retries and record.activity is not Activity.ACTIVE:
            is_due = context.deadlines.passed(later(since, timeout_ms(machine, spec)), at)
            if is_due and (record.running is None or arrival.helps):
                return spec
    return None


def waited_ms(machine: HierarchyMachine, spec: Resource, at: Instant) -> int:
    """Return the time since the first restore of an overdue resource started."""
    assert machine.state.arrival is not None
    return at - machine.state.arrival.first_attempts[spec.tag]
