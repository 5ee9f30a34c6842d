"""How a node wins a term: its own vote first, then the peers', and the arbiter's where those don't suffice.

Keeps:
- it asks nobody before its own vote is on disk, and counts each answer from when it began to ask;
- whoever wins has heard the newest register from a majority, and refuses what that forbids: a replica
  that lacks writes, an operator's hold, an owner whose agent was stopped while its services run.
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

MOST_DENIALS = 4  # campaigns lost in a row; the pause before the next one grows until then
MOST_REFUSALS = 5  # by then the pauses of two nodes differ by more than a slow disk takes


def why_not(seat: Election, at: Instant) -> Blocker | None:
    """Why no campaign can begin: its vote isn't told or known, a majority is lacking, or a promise binds."""
    table = seat.table
    if seat.life.claim is not None:
        return Blocker(Reason.CAMPAIGNING)
    if table.ledger.failed or table.life.learning is not None:
        return Blocker(Reason.NOT_FIT)
    if (votes_lacking := table.votes_lacking()) > 1 or (votes_lacking > 0 and not _knows_arbiter(seat, at)):
        return Blocker(Reason.UNREACHED)
    if votes_lacking > 0 and seat.arbiter is not None and seat.arbiter.is_ahead:
        return Blocker(Reason.VOTES)
    if votes_lacking > 0 and seat.arbiter is not None and not _arbiter_is_free(seat, at):
        return Blocker(Reason.ARBITER_BOUND, until=seat.arbiter.free_at())
    if not table.deadlines.passed(seat.life.retry_at, at):  # an earlier one was lost
        return Blocker(Reason.VOTES, until=seat.life.retry_at)
    if not seat.voter.may_vote(table.me, _next_term(seat), at):
        return Blocker(Reason.PROMISED, until=seat.voter.free_at())
    return None


def begin(seat: Election, at: Instant, trust: Trust) -> list[Effect]:
    """Begin a campaign, unless something stands against it."""
    if (wait := why_not(seat, at)) is not None:
        return _look_at_arbiter(seat, at) if wait.is_for_votes else []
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
    """Above all that this node has heard of."""
    arbiters = seat.arbiter.highest_term() if seat.arbiter is not None else 0
    return max(seat.voter.vote.term, seat.register.term, seat.life.ended, arbiters) + 1


def go_on(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Win, lose, or ask once more."""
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
    """A voter answered; its register is believed already."""
    claim = seat.life.claim
    if claim is None or claim.stage is not Stage.ASKING:
        return []
    if message.granted and message.term == claim.lease.term:
        seat.lease(claim).granted(peer, claim.since)
    elif not message.granted and message.term >= claim.lease.term:
        seat.withdraw(at, until_term=message.term)  # and try again above that
        seat.pause(at, seat.table.ask_every_ms << seat.life.refusals)  # candidates that meet must part
        seat.life.refusals = min(seat.life.refusals + 1, MOST_REFUSALS)
    return []


def step_back(seat: Election, at: Instant) -> None:
    """Another's term is higher, a candidate's or an owner's: it isn't outbid at once."""
    seat.withdraw(at)
    seat.pause(at, seat.table.grant_ms // 4)


def _knows_arbiter(seat: Election, at: Instant) -> bool:
    """Is its record known as it is now? An owner that reaches it has written there a moment ago."""
    return seat.arbiter is not None and seat.arbiter.knows(at, seat.table.grant_ms // 4)


def _arbiter_is_free(seat: Election, at: Instant) -> bool:
    """Would it vote for this node?"""
    arbiter = seat.arbiter
    assert arbiter is not None, seat.name
    return seat.table.deadlines.passed(arbiter.free_at(), at) or seat.arbiters_vote_is_over


def _look_at_arbiter(seat: Election, at: Instant) -> list[Effect]:
    """While its vote is needed: so that it is known as soon as this node's own promise is over."""
    arbiter, grant_ms = seat.arbiter, seat.table.grant_ms
    if seat.table.votes_lacking() <= 0 or arbiter is None or arbiter.knows(at, grant_ms // 8):
        return []
    return [*arbiter.read(at)]


def _is_over(seat: Election, claim: Claim, share: int, at: Instant) -> bool:
    return seat.table.deadlines.passed(later(claim.since, seat.table.grant_ms // share), at)


def _ask_peers(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    deadlines, every_ms = seat.table.deadlines, seat.table.ask_every_ms
    if not deadlines.passed(later(claim.asked_at, every_ms), at):
        return []
    claim.asked_at = at
    deadlines.passed(later(at, every_ms), at)  # for the next time
    request = VoteRequest(hierarchy=seat.name, term=claim.lease.term, register=seat.told_register)
    lease = seat.lease(claim)
    return [Send(peer, request) for peer in seat.table.alive() if deadlines.passed(lease.until(peer), at)]


def _ask_arbiter(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Where the living peers can't be a majority, or don't answer quickly."""
    table, arbiter = seat.table, seat.arbiter
    if arbiter is None or not table.deadlines.passed(seat.lease(claim).until(ARBITER), at):
        return []
    patient_until = later(claim.since, table.grant_ms // 8)
    if table.votes_lacking() <= 0 and not table.deadlines.passed(patient_until, at):
        return []
    if arbiter.highest_term() >= claim.lease.term:
        seat.withdraw(at)
        seat.pause(at, table.ask_every_ms)
        return []
    if not seat.register_is_durable:  # it would write the one before over what it has just read there
        return []
    return seat.want_arbiter(claim.lease.term, at, table.grant_ms)


def _win(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """A majority's votes came with every register that an earlier majority knew."""
    if why := _forbidden(seat.register, claim, seat.table.me):
        return _lose(seat, at, why)
    term = claim.lease.term
    suspect = seat.table.cluster.fencing is not Fencing.NONE
    register = taken(seat.register, seat.table.me, term, suspect=suspect, trust=claim.trust)
    persist = seat.change(register)
    claim.stage, claim.since, claim.serial = Stage.OWNING, at, persist.serial
    seat.life.denials = seat.life.refusals = 0
    return [persist, seat.tell(Kind.OWNERSHIP_TAKEN, at, say("term-granted", term=term))]


def _forbidden(newest: Register, claim: Claim, me: NodeId) -> Phrase | None:
    """Why a node that won may not own it all the same; None if it may."""
    if newest.in_sync and me not in newest.in_sync and claim.trust is not Trust.FORCED:
        return say("copy-not-in-sync")
    if newest.held and not claim.despite_hold:
        return say("held")
    if newest.unattended and newest.owner not in {me, claim.despite_owner}:
        return say("owner-left", owner=str(newest.owner))
    return None


def _lose(seat: Election, at: Instant, why: Phrase) -> list[Effect]:
    """The next try comes later each time, and on each node after another while."""
    seat.withdraw(at)
    denials = seat.life.denials
    seat.life.denials = min(denials + 1, MOST_DENIALS)
    seat.pause(at, (seat.table.grant_ms // 4) << denials)
    return [] if denials else [seat.tell(Kind.OWNERSHIP_DENIED, at, why, Severity.WARNING)]
