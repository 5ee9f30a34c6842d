"""What an owner does: counts its grants, renews the arbiter's while the peers' run short, ends in time.

Keeps:
- the arbiter is written only while the peers' grants don't suffice, and once after that (`alone`) or after a
  change of the voters;
- what contradicts a majority's live grants is an alarm and demotes nobody;
- a term ends half a margin after its grants did, so that the other half is left to be harmless;
- a change of the register is in force once a majority that votes for this owner has it on disk.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.authority import extended_lease
from agent.core.authority.election import ARBITER, Election
from agent.core.authority.state import Claim, Stage
from agent.core.effects import Effect, Kind, Severity
from agent.core.ids import Instant, later
from agent.core.messages import Register
from agent.core.phrases import Phrase, say


def go_on(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Renew, rise above a vote for somebody else, or come to an end."""
    lease, effects = seat.lease(claim), _renew(seat, claim, at)
    if lease.holds(at):
        claim.expired_since, claim.patience_ms = None, seat.table.cluster.takeover_margin_ms // 2
        claim.renewed = True
        return [*effects, *_rise(seat, claim, at)]
    if claim.expired_since is None:  # a late look at the clock is no excuse, a long sleep is
        expiry = lease.expires_at()
        claim.expired_since = expiry if at - expiry < claim.patience_ms else at
    if not seat.table.deadlines.passed(later(claim.expired_since, claim.patience_ms), at):
        return effects
    return [*effects, *lose(seat, claim, say("not-renewed", term=claim.lease.term), at)]


def lose(seat: Election, claim: Claim, why: Phrase, at: Instant) -> list[Effect]:
    """The term is over. That is no alarm where only an earlier life of the agent had it: a node is back."""
    seat.end_claim()
    return [seat.tell(Kind.OWNERSHIP_LOST, at, why, Severity.ALARM if claim.renewed else Severity.INFO)]


def _renewal_at(seat: Election, claim: Claim) -> Instant:
    """When an owner turns to the arbiter: the peers' grants run short, and so does the arbiter's.

    Or it doesn't know the register as it is now: somebody may be waiting until a majority does.
    """
    lease, grant_ms = seat.lease(claim), seat.table.grant_ms
    short = later(lease.expires_at(without=ARBITER), -_early_ms(seat))
    record = seat.arbiter.record if seat.arbiter is not None else None
    if record is not None and record.register != seat.told_register:
        return short
    is_long = seat.arbiter is not None and seat.arbiter.held_long
    held_ms = seat.table.cluster.alone_ms if is_long else grant_ms
    return max(short, later(lease.until(ARBITER), max(grant_ms // 3, held_ms // 10) - held_ms))


def _early_ms(seat: Election) -> int:
    """So long before its peers' grants end: time for two requests, of which each may take a third of a grant.

    But not before they are older than they get by themselves: two intervals, and some way.
    """
    grant_ms, interval_ms = seat.table.grant_ms, seat.table.cluster.heartbeat.interval_ms
    return max(grant_ms // 3, min(grant_ms // 2, grant_ms - 3 * interval_ms))


def agreed(seat: Election) -> bool:
    """Is the register of this node's term, as it is now, durable at a majority that votes for it?

    So that whoever wins a later term has heard of it.
    """
    claim = seat.life.claim
    if claim is None or claim.stage is not Stage.OWNING or not seat.register_is_durable:
        return False
    votes = 1
    for peer in seat.table.peers:
        said = seat.said(peer)
        if said is not None and said[0] == seat.register:
            votes += seat.grants_me(said[1])
    record = seat.arbiter.record if seat.arbiter is not None else None
    if record is not None and record.is_whole and record.register == seat.register:
        votes += record.candidate == seat.table.me
    return votes > seat.table.cluster.voters // 2


def keep_on(seat: Election, forgotten: Register, at: Instant) -> list[Effect]:
    """An earlier life released this term and couldn't write that down; this life was granted it anew.

    What it runs by those grants can't be given up at a stroke: others would start it at once. So it goes on,
    by a register that is newer than that release.
    """
    told = seat.tell(Kind.OWNERSHIP_TAKEN, at, say("release-forgotten"), Severity.WARNING)
    return [seat.change(replace(seat.register, revision=forgotten.revision + 1)), told]


def outvotes(seat: Election, claim: Claim, register: Register, at: Instant) -> bool:
    """Is this word of a later term refuted by the grants of this one?

    While a majority grants this node its term nobody can have won a later one, so whoever
    wrote that had no votes: somebody edited the arbiter's record, or it is another cluster's.
    """
    return claim.stage is Stage.OWNING and register.term > claim.lease.term and seat.lease(claim).holds(at)


def contradict(seat: Election, register: Register, at: Instant) -> list[Effect]:
    """Go on, tell people, and rise above that term, so that nobody else believes it for long."""
    known, seat.life.outbid = seat.life.outbid, max(seat.life.outbid, register.term)
    if known >= register.term:
        return []
    text = say("contradicted", owner=register.owner or say("nobody"), term=register.term)
    return [seat.tell(Kind.ARBITER_TROUBLE, at, text, Severity.ALARM)]


def adopt_vote(seat: Election, claim: Claim) -> list[Effect]:
    """This node's own vote for a higher term is on disk: the register follows it."""
    vote, register = seat.told_vote, seat.register
    if vote is None or vote.term <= claim.lease.term:
        return []
    claim.lease.term = vote.term
    return [seat.change(replace(register, term=vote.term, revision=register.revision + 1))]


def _renew(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    if seat.arbiter is None:
        return []
    for_ms, deadlines = extended_lease.settle_for(seat, claim, at), seat.table.deadlines
    is_due = deadlines.passed(_renewal_at(seat, claim), at)
    if not is_due and not extended_lease.is_over(seat, for_ms, at) and not _tells_voter_list(seat, at):
        return seat.look(at)
    if not (asked := seat.want_arbiter(claim.lease.term, at, for_ms)):
        deadlines.hope()  # for a peer's grant, which makes it needless
    return asked


def _tells_voter_list(seat: Election, at: Instant) -> bool:
    """Is the arbiter still to learn by whom this is decided? Only its vote's holder can tell it."""
    return seat.arbiter is not None and seat.arbiter.is_behind and seat.arbiter.may_tell(at)


def _rise(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Voters whose vote is somebody else's, in a campaign that failed, can grant only a higher term."""
    others = [seat.life.outbid]
    if seat.arbiter is not None:
        others.append(seat.arbiter.highest_term())
    for peer in seat.table.alive():
        said = seat.said(peer)
        if said is not None and said[1].vote is not None and said[1].vote.candidate != seat.table.me:
            others.append(said[1].vote.term)
    highest, ledger = max(others, default=0), seat.table.ledger
    if highest < claim.lease.term or ledger.failed or not ledger.is_idle:
        return []
    return [seat.cast(seat.table.me, highest + 1, at)]
