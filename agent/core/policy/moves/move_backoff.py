"""Exponential backoff for automatic moves that did not help.

A node that moves a hierarchy by its own decision puts the receiving nodes *on trial*. A node that fails, is
lost or hands the hierarchy on during the trial gets a *setback*, which delays the next move to it. The first
setback lasts for `failure_timeout`, and each further one for twice as long as the one before.

Invariant: a setback delays only optional moves. It never delays an operator's command, a host shutdown, the
takeover from a lost owner, or the failover of a resource that is down.
"""

from collections.abc import Collection

from agent.core.context import NodeContext
from agent.core.enums import PeerStanding
from agent.core.ids import Instant, NodeId, later
from agent.core.policy.planned import maintenance
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Setback
from agent.core.text.durations import format_wait_ms

TRIAL_TIMEOUTS = 6  # A trial lasts for this many backoff periods, which is one hour at first by default.
MAX_DOUBLINGS = 7


def begin_trial(machine: HierarchyMachine, nodes: Collection[NodeId], at: Instant) -> None:
    """Put the nodes that may receive the hierarchy on trial."""
    moves = machine.state.moves
    moves.setbacks = {node: old for node, old in moves.setbacks.items() if _is_recent(machine, old, at)}
    count = max([setback.count for setback in moves.setbacks.values()], default=0)
    moves.on_trial = tuple(nodes)
    moves.trial_until = later(at, TRIAL_TIMEOUTS * _backoff_ms(machine, count))


def review_trial(context: NodeContext, machine: HierarchyMachine, at: Instant) -> None:
    """Give a setback to each node that has failed its trial, and end a trial that has expired."""
    moves, name = machine.state.moves, machine.spec.name
    if moves.on_trial and context.deadlines.passed(moves.trial_until, at):
        moves.on_trial = ()
    for node in moves.on_trial:
        if node not in context.state.peers or (report := context.peer_report(node, name)) is None:
            continue
        register = context.authority.register(name)
        is_lost = register.owner == node and context.peer_status(node) is PeerStanding.LOST
        if is_lost or report.failed is not None or (report.yielded and register.previous == node):
            moves.setbacks[node] = _next_setback(machine, moves.setbacks.get(node), at)
            moves.on_trial = tuple([other for other in moves.on_trial if other != node])


def record_abort(
    context: NodeContext, machine: HierarchyMachine, at: Instant, *, awaits_operator: bool = False
) -> None:
    """Delay the next optional move to any node, because this node could not stop the hierarchy."""
    moves, record = machine.state.moves, maintenance.node_record(context.state, context.state.me)
    is_repeated = moves.aborted is not None and _is_recent(machine, moves.aborted, at)
    moves.aborted = _next_setback(machine, moves.aborted if is_repeated else None, at)
    moves.on_trial, moves.aborted_maintenance = (), record.number if record is not None else 0
    moves.awaits_operator = awaits_operator


def delays_optional_move(context: NodeContext, machine: HierarchyMachine, node: NodeId, at: Instant) -> bool:
    """Return whether a working hierarchy must not move to `node` automatically yet."""
    moves = machine.state.moves
    return _is_active(context, moves.setbacks.get(node), at) or _is_active(context, moves.aborted, at)


def delays_maintenance_move(context: NodeContext, machine: HierarchyMachine, at: Instant) -> bool:
    """Return whether a move was recently aborted, and no operator has requested the maintenance again."""
    moves, record = machine.state.moves, maintenance.node_record(context.state, context.state.me)
    is_same_request = record is not None and record.number == moves.aborted_maintenance
    return is_same_request and (moves.awaits_operator or _is_active(context, moves.aborted, at))


def delays_optional_failover(
    context: NodeContext, machine: HierarchyMachine, node: NodeId, at: Instant
) -> bool:
    """Return whether an application that still responds must not fail over to `node` yet.

    One setback is forgiven, because the new fault may have another cause.
    """
    setback = machine.state.moves.setbacks.get(node)
    return setback is not None and setback.count > 1 and _is_active(context, setback, at)


def describe(machine: HierarchyMachine, at: Instant) -> str:
    """Describe the setbacks that delay optional moves now, or return "" if there are none."""
    moves = machine.state.moves
    setbacks = {f"the last move to {node} did not last": setback for node, setback in moves.setbacks.items()}
    if moves.aborted is not None:
        setbacks["the last move was aborted"] = moves.aborted
    return "; ".join(
        f"{cause}, so an optional move is not repeated for {format_wait_ms(setback.until - at)}"
        for cause, setback in setbacks.items()
        if at < setback.until
    )


def _backoff_ms(machine: HierarchyMachine, earlier_setbacks: int) -> int:
    return machine.spec.failure_timeout_ms << min(earlier_setbacks, MAX_DOUBLINGS)


def _next_setback(machine: HierarchyMachine, previous: Setback | None, at: Instant) -> Setback:
    count = previous.count if previous is not None else 0
    return Setback(count=count + 1, until=later(at, _backoff_ms(machine, count)))


def _is_active(context: NodeContext, setback: Setback | None, at: Instant) -> bool:
    return setback is not None and not context.deadlines.passed(setback.until, at)


def _is_recent(machine: HierarchyMachine, setback: Setback, at: Instant) -> bool:
    """Return whether a setback still makes the next one longer."""
    return at - setback.until < TRIAL_TIMEOUTS * machine.spec.failure_timeout_ms
