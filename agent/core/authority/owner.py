"""The owner role: keep the lease valid, renew the arbiter's vote when needed, and end the term on expiry.

Invariants:
- The owner writes to the arbiter only while the peers' grants are insufficient, and once after an extended
  lease ends (`extended_lease`) or the voter list changes.
- A register that conflicts with unexpired grants from a majority raises an alarm and does not demote the
  owner.
- A term ends half of the takeover margin after its lease expired, which leaves the other half for
  self-fencing.
- A change to the register is committed once it is on disk on a majority that votes for this owner.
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
    """Maintain the owner's lease: renew it, move above competing terms, or lose ownership on expiry."""
    lease, effects = seat.lease(claim), _renew(seat, claim, at)
    if lease.holds(at):
        claim.expired_since, claim.patience_ms = None, seat.table.cluster.takeover_margin_ms // 2
        claim.renewed = True
        return [*effects, *_rise(seat, claim, at)]
    if claim.expired_since is None:
        # The grace period counts from the actual expiry, even if this step is slightly late. If a long pause
        # has consumed the whole grace period, the period starts now.
        expiry = lease.expires_at()
        claim.expired_since = expiry if at - expiry < claim.patience_ms else at
    if not seat.table.deadlines.passed(later(claim.expired_since, claim.patience_ms), at):
        return effects
    return [*effects, *lose(seat, claim, say("not-renewed", term=claim.lease.term), at)]


def lose(seat: Election, claim: Claim, why: Phrase, at: Instant) -> list[Effect]:
    """End the owner's claim and emit a notice that ownership is lost.

    The notice is an alarm only if this run of the agent held the lease. Otherwise the node has merely
    restarted with an outdated claim.
    """
    seat.end_claim()
    return [seat.tell(Kind.OWNERSHIP_LOST, at, why, Severity.ALARM if claim.renewed else Severity.INFO)]


def _renewal_at(seat: Election, claim: Claim) -> Instant:
    """Return the time at which the owner should next write to the arbiter to renew its vote.

    A write is due when the peers' grants are close to expiry and the arbiter's grant has reached its renewal
    age. The second condition is waived if the arbiter lacks the current register, because a caller may be
    waiting for that register to be committed.
    """
    lease, grant_ms = seat.lease(claim), seat.table.grant_ms
    peers_expiring_at = later(lease.expires_at(without=ARBITER), -_early_ms(seat))
    record = seat.arbiter.record if seat.arbiter is not None else None
    if record is not None and record.register != seat.told_register:
        return peers_expiring_at
    is_extended = seat.arbiter is not None and seat.arbiter.held_long
    duration_ms = seat.table.cluster.alone_ms if is_extended else grant_ms
    return max(
        peers_expiring_at, later(lease.until(ARBITER), max(grant_ms // 3, duration_ms // 10) - duration_ms)
    )


def _early_ms(seat: Election) -> int:
    """Return how long before the peers' grants expire the owner starts to request the arbiter's vote.

    The lead time is half of the lease duration, so that a second request can follow a first one that takes a
    third of the lease duration. It is reduced, to no less than a third, so that the normal age of a grant
    (two heartbeat intervals plus latency) does not trigger a request.
    """
    grant_ms, interval_ms = seat.table.grant_ms, seat.table.cluster.heartbeat.interval_ms
    return max(grant_ms // 3, min(grant_ms // 2, grant_ms - 3 * interval_ms))


def agreed(seat: Election) -> bool:
    """Return whether the owner's current register is durable on a majority of voters that vote for this node.

    The winner of any later term is then certain to learn of the register.
    """
    claim = seat.life.claim
    if claim is None or claim.stage is not Stage.OWNING or not seat.register_is_durable:
        return False
    votes = 1
    for peer in seat.table.peers:
        reported = seat.said(peer)
        if reported is not None and reported[0] == seat.register:
            votes += seat.grants_me(reported[1])
    record = seat.arbiter.record if seat.arbiter is not None else None
    if record is not None and record.is_whole and record.register == seat.register:
        votes += record.candidate == seat.table.me
    return votes > seat.table.cluster.voters // 2


def keep_on(seat: Election, forgotten: Register, at: Instant) -> list[Effect]:
    """Keep ownership after learning that a previous run released this term but failed to persist the release.

    This run has obtained new grants and may be running resources on them. Accepting the release would let
    other nodes start the hierarchy at once, so the owner supersedes the release with a newer revision.
    """
    notice = seat.tell(Kind.OWNERSHIP_TAKEN, at, say("release-forgotten"), Severity.WARNING)
    return [seat.change(replace(seat.register, revision=forgotten.revision + 1)), notice]


def outvotes(seat: Election, claim: Claim, register: Register, at: Instant) -> bool:
    """Return whether a register claims a later term while this node's lease is still valid.

    No node can win a later term while a majority grants this one, so such a register was written without
    votes. Either the arbiter's record was edited by hand, or it belongs to another cluster.
    """
    return claim.stage is Stage.OWNING and register.term > claim.lease.term and seat.lease(claim).holds(at)


def contradict(seat: Election, register: Register, at: Instant) -> list[Effect]:
    """Keep ownership, raise one alarm, and record the conflicting term so that this node advances past it."""
    previous_term, seat.life.outbid = seat.life.outbid, max(seat.life.outbid, register.term)
    if previous_term >= register.term:
        return []
    text = say("contradicted", owner=register.owner or say("nobody"), term=register.term)
    return [seat.tell(Kind.ARBITER_TROUBLE, at, text, Severity.ALARM)]


def adopt_vote(seat: Election, claim: Claim) -> list[Effect]:
    """Move the lease and the register to a higher term once the owner's own vote in that term is durable."""
    vote, register = seat.told_vote, seat.register
    if vote is None or vote.term <= claim.lease.term:
        return []
    claim.lease.term = vote.term
    return [seat.change(replace(register, term=vote.term, revision=register.revision + 1))]


def _renew(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    if seat.arbiter is None:
        return []
    duration_ms, deadlines = extended_lease.settle_for(seat, claim, at), seat.table.deadlines
    is_due = deadlines.passed(_renewal_at(seat, claim), at)
    if not is_due and not extended_lease.is_over(seat, duration_ms, at) and not _tells_voter_list(seat, at):
        return seat.look(at)
    if not (requests := seat.want_arbiter(claim.lease.term, at, duration_ms)):
        deadlines.hope()  # A peer's grant may make the request unnecessary.
    return requests


def _tells_voter_list(seat: Election, at: Instant) -> bool:
    """Return whether the owner should write to the arbiter now because the record has an older voter list.

    Only the holder of the arbiter's vote can update the record.
    """
    return seat.arbiter is not None and seat.arbiter.is_behind and seat.arbiter.may_tell(at)


def _rise(seat: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Vote for this node in a higher term if a competing term is at least as high as the owner's.

    A voter that voted for another node in a failed campaign can grant the lease only in a higher term.
    """
    competing_terms = [seat.life.outbid]
    if seat.arbiter is not None:
        competing_terms.append(seat.arbiter.highest_term())
    for peer in seat.table.alive():
        reported = seat.said(peer)
        if (
            reported is not None
            and reported[1].vote is not None
            and reported[1].vote.candidate != seat.table.me
        ):
            competing_terms.append(reported[1].vote.term)
    highest, store = max(competing_terms, default=0), seat.table.ledger
    if highest < claim.lease.term or store.failed or not store.is_idle:
        return []
    return [seat.cast(seat.table.me, highest + 1, at)]
