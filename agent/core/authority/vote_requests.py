"""The voter role: respond to vote requests, and vote for an established owner without a request.

Invariants:
- A node that has a claim of its own votes for no other node, unless it is still a candidate and the other
  node's term is higher.
- A node that may still be running resources under an ended term votes for no other node.
- A reply that grants a vote is sent only once the vote is on disk, and only if it is still the latest vote.
"""

from dataclasses import replace

from agent.core.authority import candidate as campaign
from agent.core.authority.election import Election
from agent.core.authority.state import PendingVoteReply, Stage
from agent.core.effects import Effect, Send
from agent.core.ids import Instant, NodeId
from agent.core.messages import VoteReply, VoteRequest


def handle_vote_request(election: Election, peer: NodeId, request: VoteRequest, at: Instant) -> list[Effect]:
    """Reject a candidate's vote request, or cast the vote and queue the reply until the vote is durable.

    The caller has already merged the register in the request.
    """
    reported = election.peer_state(peer)
    if reported is not None and request.term <= reported[1].gave_up:
        return []  # The request is stale: the candidate has given up this term.
    if election.shared.quorum.learning is not None:
        return []  # A rejection would have to name the term of the latest vote, which this node has lost.
    if not _may_vote(election, peer, request.term, at):
        term = election.voter.vote.term
        return [
            Send(
                peer,
                VoteReply(
                    hierarchy=election.name, term=term, granted=False, register=election.reported_register
                ),
            )
        ]
    owed = election.state.owed
    if (
        owed is not None
        and (owed.to, owed.reply.term) == (peer, request.term)
        and not election.shared.store.error
    ):
        return []  # Another disk write for a retransmitted request would only postpone the reply.
    persist = election.cast_vote(peer, request.term, at)
    reply = VoteReply(
        hierarchy=election.name, term=request.term, granted=True, register=election.reported_register
    )
    election.state.owed = PendingVoteReply(persist.serial, peer, reply)
    return [persist]


def vote_for_owner(election: Election, owner: NodeId, claimed_term: int, at: Instant) -> list[Effect]:
    """Vote for an owner that claims a term above this node's vote, as soon as no promise prevents it."""
    if claimed_term <= election.voter.vote.term or not _may_vote(election, owner, claimed_term, at):
        return []
    return [election.cast_vote(owner, claimed_term, at)]


def send_pending_reply(election: Election) -> list[Effect]:
    """Send the queued vote reply, with the newest durable register, once the vote is on disk.

    Drop the reply if this node has cast a different vote in the meantime.
    """
    pending, vote = election.state.owed, election.voter.vote
    if pending is None or not election.shared.store.is_durable(pending.serial):
        return []
    election.state.owed = None
    if (vote.term, vote.candidate) != (pending.reply.term, pending.to):
        return []
    return [Send(pending.to, replace(pending.reply, register=election.reported_register))]


def _may_vote(election: Election, candidate: NodeId, term: int, at: Instant) -> bool:
    """Return whether this node may vote for a peer in `term`.

    As a side effect, withdraw this node's own unfinished campaign if the peer's term is higher.
    """
    claim = election.state.claim
    if election.may_still_run or election.shared.quorum.learning is not None:
        return False
    if claim is not None:
        if claim.stage is Stage.OWNING or term <= election.voter.vote.term:
            return False
        campaign.step_down(election, at)
    return election.voter.may_vote(candidate, term, at)
