"""Retirement of a host that returns after its node was removed from the cluster or given to another host.

The remaining nodes answer the heartbeats of such a host with a removal notice (`agent.comm.removal`). Without
it, hosts that `kage quorum force` removed could form a majority under their old voter list.

Invariants:
- A notice counts only if it reports more removals of this node than this node's configuration lists.
- A notified host ends its claims, and neither votes, campaigns nor writes to the arbiter. That lasts across
  restarts, until the host has a configuration that lists the removal.
"""

from agent.core.authority.state import RejoinState
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.events import RemovalReported
from agent.core.ids import FOREVER, Instant
from agent.core.model import Removal
from agent.core.state import NodeState
from agent.core.text.phrases import Phrase, message


def handle_notice(context: NodeContext, event: RemovalReported) -> list[Effect]:
    """Stop voting and give up every claim, if the notice reports a removal that this node has missed."""
    state = context.state
    if state.quorum.removal is not None or event.count <= state.cluster.replaced.count(state.me):
        return []
    state.quorum.removal = Removal(peer=event.peer, count=event.count)
    state.quorum.learning = RejoinState(bound_until=FOREVER, tell_at=FOREVER)
    for election in state.quorum.seats.values():
        election.claim, election.ended = None, max(election.ended, election.voter.vote.term)
    return [context.authority.persist()]


def tick(context: NodeContext, at: Instant) -> list[Effect]:
    """Raise the alarm about this node's removal, once in each run of the agent."""
    quorum = context.state.quorum
    if quorum.removal_logged or (text := describe(context.state)) is None:
        return []
    quorum.removal_logged = True
    return [notify(at, Kind.NODE_REMOVED, Severity.ALARM, text)]


def describe(state: NodeState) -> Phrase | None:
    """Return the message that reports this node's removal and the next step, or None if it is a member."""
    removal = state.quorum.removal
    return None if removal is None else message("node-removed", node=state.me, peer=removal.peer)
