"""What a starting agent knows of one hierarchy's authority: its vote, and what it owned."""

from __future__ import annotations

from collections.abc import Iterable

from agent.core.authority.state import Claim, LeaseLife, SeatLife, Stage
from agent.core.authority.voter import binds_ms, fresh
from agent.core.ids import Instant, NodeId
from agent.core.messages import Register, VoteRecord
from agent.core.model import Cluster
from agent.core.state import PeerLife


def begin_seat(
    cluster: Cluster,
    me: NodeId,
    register: Register,
    *,
    vote: VoteRecord,
    at: Instant,
    peers: Iterable[PeerLife],
) -> SeatLife:
    """A voter that has just started; what it owned in this boot it asks to be granted anew.

    Every other term up to its vote's it gives up once more: a voter may have missed that.
    """
    binds = binds_ms(max([cluster.runs_ms, *(peer.runs_ms for peer in peers)]))
    life = SeatLife(fresh(vote, at, binds), register)
    if register.owner == me and vote.candidate == me and vote.term >= register.term:
        patience_ms = cluster.heartbeat.dead_after_ms
        life.claim = Claim(
            LeaseLife(register.term), Stage.OWNING, since=at, expired_since=at, patience_ms=patience_ms
        )
    elif vote.candidate is not None:  # never won, or another's for long; or it voted for another since
        life.ended = life.gave_up = vote.term
    return life
