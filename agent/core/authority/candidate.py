"""The candidate role: win a term with this node's own vote, the peers' votes and, if needed, the arbiter's.

Invariants:
- A candidate requests no vote before its own vote is on disk, and counts each peer's reply from the time at
  which it started to request votes.
- The winner has received the newest register of a majority. It declines ownership if that register shows that
  its replica is stale, that an operator holds the hierarchy out of service, or that another owner left the
  hierarchy running when its agent was stopped, unless an operator has overridden that condition.
"""

from __future__ import annotations

from agent.core.authority.election import ARBITER, Election
from agent.core.authority.registers import taken
from agent.core.authority.state import Claim, LeaseLife, Stage
from agent.core.blocker import Blocker
from agent.core.effects import Effect, Kind, Send, Severity
from agent.core.enums import Fencing, Reason, Trust
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import Register, VoteReply, VoteRequest
from agent.core.phrases import Phrase, say

MOST_DENIALS = 4  # The backoff doubles with each lost campaign, up to this many times.
# After this many doublings, the backoffs of two nodes differ by more than a slow disk write.
MOST_REFUSALS = 5


def why_not(seat: Election, at: Instant) -> Blocker | None:
    """Return the blocker that prevents this node from starting a campaign, or None.

    A campaign is blocked by an existing claim, a failed store, an unfinished rejoin, too few reachable
    voters, an unavailable arbiter vote, the backoff after a lost campaign, or a promise to another node.
    """
    shared = seat.table
    if seat.life.claim is not None:
        return Blocker(Reason.CAMPAIGNING)
    if shared.ledger.failed or shared.life.learning is not None:
        return Blocker(Reason.NOT_FIT)
    if (missing_votes := shared.votes_lacking()) > 1 or (missing_votes > 0 and not _knows_arbiter(seat, at)):
        return Blocker(Reason.UNREACHED)
    if missing_votes > 0 and seat.arbiter is not None and seat.arbiter.is_ahead:
        return Blocker(Reason.VOTES)
    if missing_votes > 0 and seat.arbiter is not None and not _arbiter_is_free(seat, at):
        return Blocker(Reason.ARBITER_BOUND, until=seat.arbiter.free_at())
    if not shared.deadlines.passed(seat.life.retry_at, at):  # The backoff after a lost campaign.
        return Blocker(Reason.VOTES, until=seat.life.retry_at)
    if not seat.voter.may_vote(shared.me, _next_term(seat), at):
        return Blocker(Reason.PROMISED, until=seat.voter.free_at())
    return None


def begin(seat: Election, at: Instant, trust: Trust) -> list[Effect]:
    """Start a campaign by voting for this node in a new term, unless the campaign is blocked.

    If it is blocked by missing votes, refresh the arbiter's record instead.
    """
    if (blocker := why_not(seat, at)) is not None:
        return _look_at_arbiter(seat, at) if blocker.is_for_votes else []
    register, term = seat.register, _next_term(seat)
    seat.life.claim = Claim(
        LeaseLife(term),
        Stage.RECORDING,
        since=at,
        despite_hold=register.held,
        despite_owner=register.owner if register.unattended else None,
        trust=trust,
    )
    return [seat.cast(seat.table.me, term, at)]


def _next_term(seat: Election) -> int:
    """Return the term for a new campaign, which is above every competing term that this node knows."""
    arbiter_term = seat.arbiter.highest_term() if seat.arbiter is not None else 0
    return max(seat.voter.vote.term, seat.register.term, seat.life.ended, arbiter_term) + 1


def go_on(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Advance a campaign: take ownership on a majority, abandon it on timeout, or request more votes."""
    if claim.stage is Stage.RECORDING:
        if seat.told_vote is None:
            return _lose(seat, at, say("vote-not-on-disk")) if _is_over(seat, claim, 1, at) else []
        claim.stage, claim.since = Stage.ASKING, at
    if seat.lease(claim).holds(at):
        return _win(seat, claim, at)
    if _is_over(seat, claim, 2, at):
        return _lose(seat, at, say("no-majority"))
    return [*_ask_peers(seat, claim, at), *_ask_arbiter(seat, claim, at)]


def answered(seat: Election, peer: NodeId, message: VoteReply, at: Instant) -> list[Effect]:
    """Count a granted vote, or withdraw and back off if the voter has rejected this term.

    The caller has already merged the register in the reply.
    """
    claim = seat.life.claim
    if claim is None or claim.stage is not Stage.ASKING:
        return []
    if message.granted and message.term == claim.lease.term:
        seat.lease(claim).granted(peer, claim.since)
    elif not message.granted and message.term >= claim.lease.term:
        seat.withdraw(at, until_term=message.term)  # The next campaign uses a higher term.
        # Exponential backoff separates candidates that compete for the same term.
        seat.pause(at, seat.table.ask_every_ms << seat.life.refusals)
        seat.life.refusals = min(seat.life.refusals + 1, MOST_REFUSALS)
    return []


def step_back(seat: Election, at: Instant) -> None:
    """Withdraw in favor of another candidate or owner, and back off so as not to outbid it immediately."""
    seat.withdraw(at)
    seat.pause(at, seat.table.grant_ms // 4)


def _knows_arbiter(seat: Election, at: Instant) -> bool:
    """Return whether the cached arbiter record is recent enough to campaign on.

    An owner that can reach the arbiter may have renewed its vote since an older read.
    """
    return seat.arbiter is not None and seat.arbiter.knows(at, seat.table.grant_ms // 4)


def _arbiter_is_free(seat: Election, at: Instant) -> bool:
    """Return whether this node may take the arbiter's vote now."""
    arbiter = seat.arbiter
    assert arbiter is not None, seat.name
    return seat.table.deadlines.passed(arbiter.free_at(), at) or seat.arbiters_vote_is_over


def _look_at_arbiter(seat: Election, at: Instant) -> list[Effect]:
    """Keep the cached arbiter record fresh while a majority needs the arbiter's vote.

    The campaign can then start as soon as this node's own promise expires.
    """
    arbiter, grant_ms = seat.arbiter, seat.table.grant_ms
    if seat.table.votes_lacking() <= 0 or arbiter is None or arbiter.knows(at, grant_ms // 8):
        return []
    return [*arbiter.read(at)]


def _is_over(seat: Election, claim: Claim, share: int, at: Instant) -> bool:
    """Return whether the claim has been in its current stage for the lease duration divided by `divisor`."""
    return seat.table.deadlines.passed(later(claim.since, seat.table.grant_ms // share), at)


def _ask_peers(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    deadlines, retry_ms = seat.table.deadlines, seat.table.ask_every_ms
    if not deadlines.passed(later(claim.asked_at, retry_ms), at):
        return []
    claim.asked_at = at
    deadlines.passed(later(at, retry_ms), at)  # Schedule a step for the next retransmission.
    request = VoteRequest(hierarchy=seat.name, term=claim.lease.term, register=seat.told_register)
    lease = seat.lease(claim)
    return [Send(peer, request) for peer in seat.table.alive() if deadlines.passed(lease.until(peer), at)]


def _ask_arbiter(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Request the arbiter's vote if the live peers cannot form a majority or are slow to reply."""
    shared, arbiter = seat.table, seat.arbiter
    if arbiter is None or not shared.deadlines.passed(seat.lease(claim).until(ARBITER), at):
        return []
    peers_deadline = later(claim.since, shared.grant_ms // 8)
    if shared.votes_lacking() <= 0 and not shared.deadlines.passed(peers_deadline, at):
        return []
    if arbiter.highest_term() >= claim.lease.term:
        seat.withdraw(at)
        seat.pause(at, shared.ask_every_ms)
        return []
    # Otherwise this node would overwrite the register that it has just read with its older durable one.
    if not seat.register_is_durable:
        return []
    return seat.want_arbiter(claim.lease.term, at, shared.grant_ms)


def _win(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Take ownership after a majority has voted, unless the newest register forbids it.

    The votes carried every register that an earlier majority had committed.
    """
    if reason := _forbidden(seat.register, claim, seat.table.me):
        return _lose(seat, at, reason)
    term = claim.lease.term
    suspect = seat.table.cluster.fencing is not Fencing.NONE
    register = taken(seat.register, seat.table.me, term, suspect=suspect, trust=claim.trust)
    persist = seat.change(register)
    claim.stage, claim.since, claim.serial = Stage.OWNING, at, persist.serial
    seat.life.denials = seat.life.refusals = 0
    return [persist, seat.tell(Kind.OWNERSHIP_TAKEN, at, say("term-granted", term=term))]


def _forbidden(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
    """Return the reason why the election winner may not own the hierarchy, or None if it may."""
    if newest.in_sync and me not in newest.in_sync and claim.trust is not Trust.FORCED:
        return say("copy-not-in-sync")
    if newest.held and not claim.despite_hold:
        return say("held")
    if newest.unattended and newest.owner not in {me, claim.despite_owner}:
        return say("owner-left", owner=str(newest.owner))
    return None


def _lose(seat: Election, at: Instant, why: Phrase) -> list[Effect]:
    """Abandon the campaign and back off exponentially. Emit a warning for the first of consecutive losses."""
    seat.withdraw(at)
    denials = seat.life.denials
    seat.life.denials = min(denials + 1, MOST_DENIALS)
    seat.pause(at, (seat.table.grant_ms // 4) << denials)
    return [] if denials else [seat.tell(Kind.OWNERSHIP_DENIED, at, why, Severity.WARNING)]
