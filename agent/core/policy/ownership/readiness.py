"""The result of this node's readiness check, and the conditions under which it orders a takeover.

The standbys of a lost owner each compute the order for themselves. If two of them disagreed, both would wait
for the other's turn, or both would campaign.

Invariants:
- A standby does not change its reported readiness once the owner has been silent for half of `dead_after`.
  The other half lets its last change reach the other standbys before any of them declares the owner lost.
- Readiness orders a takeover only if an election settles any disagreement.
"""

from agent.core.context import NodeContext
from agent.core.enums import PeerStanding, Quorum
from agent.core.events import ReadinessChecked
from agent.core.ids import HierarchyId, Instant
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.vote_count import arbiter_errors


def handle_results(context: NodeContext, event: ReadinessChecked) -> None:
    """Store the results of readiness checks, except for frozen hierarchies. The runtime repeats those."""
    for name, result in event.results:
        if name in context.machines and not is_frozen(context, name, event.at):
            context.machines[name].state.readiness = result


def is_frozen(context: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Return whether a takeover may be imminent, so that this node must keep its place in the order."""
    register = context.authority.register(name)
    owner = context.state.peers.get(register.owner) if register.owner is not None else None
    # A node that is still probing has no place in the order yet.
    if owner is None or register.unattended or not context.machines[name].probed:
        return False
    silent_ms = at - max(path.heard_at for path in owner.paths.values())
    is_overdue = 2 * silent_ms >= context.state.cluster.heartbeat.dead_after_ms
    return is_overdue or owner.standing is not PeerStanding.ALIVE


def takeover_cause(context: NodeContext, name: HierarchyId) -> Cause:
    """Return the row of `move_rules` that orders the nodes when the hierarchy has no live owner."""
    is_agreed = context.state.cluster.quorum is Quorum.MAJORITY
    has_owner = context.authority.register(name).owner is not None
    return Cause.TAKEOVER if has_owner and is_agreed and not _lacks_arbiter(context) else Cause.PLACEMENT


def _lacks_arbiter(context: NodeContext) -> bool:
    """Return whether a live node lacks a vote that it needs, so that no standby should wait for its sake."""
    return context.state.cluster.needs_arbiter and (
        bool(arbiter_errors(context.state))
        or any(
            peer.standing is PeerStanding.ALIVE and peer.report is not None and peer.report.lacks_arbiter
            for peer in context.state.peers.values()
        )
    )
