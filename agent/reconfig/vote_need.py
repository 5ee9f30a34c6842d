"""Asks the owners whether they can do without this node's vote while its agent restarts.

An owner that needs a stopping voter pins its hierarchies (`agent.core.policy.planned.departure`). It cannot
do that while it is stopping too, or cannot write its state, so the voter then postpones its restart.
"""

from enum import Enum

from agent.comm.rpc import TEXT, Codec, Method
from agent.core.context import NodeContext
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId
from agent.core.policy.vote_count import count_votes
from agent.core.text.phrases import message
from agent.runtime.context import ServiceContext
from agent.runtime.driver import SHUTDOWN_CONSENT_TIMEOUT_S
from agent.runtime.result import Rejection

RESPONSE_TIMEOUT_S = SHUTDOWN_CONSENT_TIMEOUT_S + 1.0


class VoteNeed(Enum):
    """Whether an owner depends on a voter's vote. The values are the wire format."""

    SPARES_IT = b"spares it"
    NEEDS_IT = b"needs it"
    CANT_STOP = b"needs it, and can't stop"


# The request is the voter's name.
NEED = Method("need-vote", TEXT, Codec[VoteNeed](lambda need: need.value, VoteNeed), RESPONSE_TIMEOUT_S)


class VoteNeeds:
    """Both roles of the query: the voter that wants to restart, and the owner that responds."""

    def __init__(self, context: ServiceContext, node_context: NodeContext) -> None:
        self._context = context
        self._node_context = node_context
        context.rpc.register(NEED, self._handle_request)

    async def check_restart(self) -> Rejection | None:
        """Return the reason why an owner could lose quorum if this agent stopped now, or None."""
        context, node_context = self._context, self._node_context
        if node_context.state.cluster.quorum is not Quorum.MAJORITY:
            return None
        owners = [peer for peer in context.cluster.alive_peers() if _owned_hierarchies(node_context, peer)]
        needs, failures = await context.rpc.call_all(owners, NEED, context.me)
        if failures:
            why = "; ".join(sorted(f"{peer}: {failure}" for peer, failure in failures.items()))
            return Rejection(message("may-need-vote", why=why))
        if unable := [peer for peer in owners if needs[peer] is VoteNeed.CANT_STOP]:
            return Rejection(message("needs-vote", node=unable[0]))
        return None

    async def _handle_request(self, voter: str) -> VoteNeed:
        return vote_need(self._node_context, NodeId(voter))


def vote_need(node_context: NodeContext, voter: NodeId) -> VoteNeed:
    """Return whether this node needs the vote of `voter` to keep quorum for the hierarchies that it owns.

    If it does, the result also shows whether this node is able to pin them.
    """
    state = node_context.state
    if all(
        count_votes(node_context, state.stepped_at, without=[voter], hierarchy=name).has_quorum
        for name in _owned_hierarchies(node_context, state.me)
    ):
        return VoteNeed.SPARES_IT
    cannot_stop = state.ownership.store_failed or state.stopping or state.departing
    return VoteNeed.CANT_STOP if cannot_stop else VoteNeed.NEEDS_IT


def _owned_hierarchies(node_context: NodeContext, node: NodeId) -> list[HierarchyId]:
    specs = (spec for spec in node_context.state.cluster.hierarchies if spec.resources)
    return [spec.name for spec in specs if node_context.authority.register(spec.name).owner == node]
