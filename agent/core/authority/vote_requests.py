"""The voter role: respond to vote requests, and vote for an established owner without a request.

Invariants:
- A node that has a claim of its own votes for no other node, unless it is still a candidate and the other
  node's term is higher.
- A node that may still be running resources under an ended term votes for no other node.
- A reply that grants a vote is sent only once the vote is on disk, and only if it is still the latest vote.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.authority import candidate as campaign
from agent.core.authority.election import Election
from agent.core.authority.state import Owed, Stage
from agent.core.effects import Effect, Send
from agent.core.ids import Instant, NodeId
from agent.core.messages import VoteReply, VoteRequest


def asked(seat: Election, peer: NodeId, message: VoteRequest, at: Instant) -> list[Effect]:
    """Reject a candidate's vote request, or cast the vote and queue the reply until the vote is durable.

    The caller has already merged the register in the request.
    """
    reported = seat.said(peer)
    if reported is not None and message.term <= reported[1].gave_up:
        return []  # The request is stale: the candidate has given up this term.
    if seat.table.life.learning is not None:
        return []  # A rejection would have to name the term of the latest vote, which this node has lost.
    if not _may_vote(seat, peer, message.term, at):
        term = seat.voter.vote.term
        return [
            Send(peer, VoteReply(hierarchy=seat.name, term=term, granted=False, register=seat.told_register))
        ]
    persist = seat.cast(peer, message.term, at)
    reply = VoteReply(hierarchy=seat.name, term=message.term, granted=True, register=seat.told_register)
    seat.life.owed = Owed(persist.serial, peer, reply)
    return [persist]


def grant(seat: Election, owner: NodeId, claims: int, at: Instant) -> list[Effect]:
    """Vote for an owner that claims a term above this node's vote, as soon as no promise prevents it."""
    if claims <= seat.voter.vote.term or not _may_vote(seat, owner, claims, at):
        return []
    return [seat.cast(owner, claims, at)]


def answer(seat: Election) -> list[Effect]:
    """Send the queued vote reply, with the newest durable register, once the vote is on disk.

    Drop the reply if this node has cast a different vote in the meantime.
    """
    pending, vote = seat.life.owed, seat.voter.vote
    if pending is None or not seat.table.ledger.holds(pending.serial):
        return []
    seat.life.owed = None
    if (vote.term, vote.candidate) != (pending.reply.term, pending.to):
        return []
    return [Send(pending.to, replace(pending.reply, register=seat.told_register))]


def _may_vote(seat: Election, candidate: NodeId, term: int, at: Instant) -> bool:
    """Return whether this node may vote for a peer in `term`.

    As a side effect, withdraw this node's own unfinished campaign if the peer's term is higher.
    """
    claim = seat.life.claim
    if seat.may_run_yet or seat.table.life.learning is not None:
        return False
    if claim is not None:
        if claim.stage is Stage.OWNING or term <= seat.voter.vote.term:
            return False
        campaign.step_back(seat, at)
    return seat.voter.may_vote(candidate, term, at)
