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

from dataclasses import replace

from agent.core.authority import extended_lease
from agent.core.authority.arbiter_vote import ARBITER_SLOTS, ROUNDS_PER_LEASE
from agent.core.authority.election import ARBITER, Election
from agent.core.authority.registers import is_copy
from agent.core.authority.state import Claim, Stage
from agent.core.effects import Effect, Kind, Severity
from agent.core.ids import Instant, later
from agent.core.messages import Register
from agent.core.text.phrases import Phrase, message


def advance(election: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Maintain the owner's lease: renew it, and advance past competing terms.

    The node loses ownership if the lease stays expired for the grace period.
    """
    lease, effects = election.lease(claim), _renew_arbiter_vote(election, claim, at)
    if lease.is_valid(at):
        claim.expired_since, claim.patience_ms = None, election.shared.cluster.takeover_margin_ms // 2
        claim.renewed = True
        return [*effects, *_raise_term(election, claim, at)]
    if claim.expired_since is None:
        # The grace period counts from the actual expiry, even if this step is slightly late. If a long pause
        # has consumed the whole grace period, the period starts now.
        expiry = lease.expires_at()
        claim.expired_since = expiry if at - expiry < claim.patience_ms else at
    if not election.shared.deadlines.passed(later(claim.expired_since, claim.patience_ms), at):
        return effects
    return [*effects, *lose_ownership(election, claim, message("not-renewed", term=claim.lease.term), at)]


def lose_ownership(election: Election, claim: Claim, reason: Phrase, at: Instant) -> list[Effect]:
    """End the owner's claim and emit a notice that ownership is lost.

    The notice is an alarm only if this run of the agent held the lease. Otherwise the node has merely
    restarted with an outdated claim.
    """
    election.end_claim()
    return [
        election.notice(Kind.OWNERSHIP_LOST, at, reason, Severity.ALARM if claim.renewed else Severity.INFO)
    ]


def _renewal_at(election: Election, claim: Claim) -> Instant:
    """Return the time at which the owner should next write to the arbiter to renew its vote.

    A write is due when the peers' grants are close to expiry and the arbiter's grant has reached its renewal
    age. The second condition is waived if the arbiter lacks the current register, because a caller may be
    waiting for that register to be committed. Grants of stopping peers are ignored, so that the arbiter's
    vote replaces theirs before they exit.
    """
    lease, grant_ms = election.lease(claim), election.shared.grant_ms
    peers_expire_at = lease.expires_at(without=ARBITER, leaving=election.shared.leaving_peers())
    peers_expiring_at = later(peers_expire_at, -_renewal_lead_ms(election))
    record = election.arbiter.record if election.arbiter is not None else None
    if record is not None and record.register != election.reported_register:
        return peers_expiring_at
    is_extended = election.arbiter is not None and election.arbiter.is_extended_by_me
    duration_ms = election.shared.cluster.alone_ms if is_extended else grant_ms
    return max(
        peers_expiring_at,
        later(lease.grant_expiry(ARBITER), max(grant_ms // 3, duration_ms // 10) - duration_ms),
    )


def _renewal_lead_ms(election: Election) -> int:
    """Return how long before the peers' grants expire the owner starts to request the arbiter's vote.

    The lead time is half of the lease duration, so that a second request can follow a first one that takes a
    third of the lease duration. The longest wait behind the other hierarchies' renewals is added. The sum is
    reduced, to no less than a third, so that the normal age of a grant (two heartbeat intervals plus latency)
    does not trigger a request.
    """
    grant_ms, interval_ms = election.shared.grant_ms, election.shared.cluster.heartbeat.interval_ms
    queued_ms = (len(election.shared.cluster.hierarchies) - 1) // ARBITER_SLOTS * grant_ms // ROUNDS_PER_LEASE
    return max(grant_ms // 3, min(grant_ms // 2 + queued_ms, grant_ms - 3 * interval_ms))


def is_committed(election: Election) -> bool:
    """Return whether the owner's current register is durable on a majority of voters that vote for this node.

    The winner of any later term is then certain to learn of the register.
    """
    claim = election.state.claim
    if claim is None or claim.stage is not Stage.OWNING or not election.register_is_durable:
        return False
    votes = 1
    for peer in election.shared.peers:
        reported = election.peer_state(peer)
        if reported is not None and is_copy(reported[0], election.register):
            votes += election.is_granted_by(reported[1])
    record = election.arbiter.record if election.arbiter is not None else None
    if record is not None and record.is_whole and record.register == election.register:
        votes += record.candidate == election.shared.me
    return votes > election.shared.cluster.voters // 2


def supersede_release(election: Election, release: Register, at: Instant) -> list[Effect]:
    """Keep ownership after learning that a previous run released this term but failed to persist the release.

    This run has obtained new grants and may be running resources on them. Accepting the release would let
    other nodes start the hierarchy at once, so the owner supersedes the release with a newer revision.
    """
    notice = election.notice(Kind.OWNERSHIP_TAKEN, at, message("release-forgotten"), Severity.WARNING)
    return [election.set_register(replace(election.register, revision=release.revision + 1)), notice]


def conflicts_with_lease(election: Election, claim: Claim, register: Register, at: Instant) -> bool:
    """Return whether a register claims a later term while this node's lease is still valid.

    No node can win a later term while a majority grants this one, so such a register was written without
    votes. Either the arbiter's record was edited by hand, or it belongs to another cluster.
    """
    return (
        claim.stage is Stage.OWNING
        and register.term > claim.lease.term
        and election.lease(claim).is_valid(at)
    )


def handle_conflicting_term(election: Election, register: Register, at: Instant) -> list[Effect]:
    """Keep ownership, raise one alarm, and record the conflicting term so that this node advances past it."""
    previous_term, election.state.outbid = election.state.outbid, max(election.state.outbid, register.term)
    if previous_term >= register.term:
        return []
    text = message("contradicted", owner=register.owner or message("nobody"), term=register.term)
    return [election.notice(Kind.ARBITER_TROUBLE, at, text, Severity.ALARM)]


def adopt_vote(election: Election, claim: Claim) -> list[Effect]:
    """Move the lease and the register to a higher term once the owner's own vote in that term is durable."""
    vote, register = election.reported_vote, election.register
    if vote is None or vote.term <= claim.lease.term:
        return []
    claim.lease.term = vote.term
    return [election.set_register(replace(register, term=vote.term, revision=register.revision + 1))]


def _renew_arbiter_vote(election: Election, claim: Claim, at: Instant) -> list[Effect]:
    if election.arbiter is None:
        return []
    duration_ms, deadlines = extended_lease.adjust_duration(election, claim, at), election.shared.deadlines
    is_due = deadlines.passed(_renewal_at(election, claim), at)
    if (
        not is_due
        and not extended_lease.should_reset_record(election, duration_ms, at)
        and not _must_publish_voter_list(election, at)
    ):
        return election.poll_arbiter(at)
    if is_due:
        election.arbiter.make_way_for_renewal(claim.lease.term)
    if not (requests := election.request_arbiter_vote(claim.lease.term, at, duration_ms)):
        deadlines.reevaluate_on_heartbeat()  # A peer's grant may make the request unnecessary.
    return requests


def _must_publish_voter_list(election: Election, at: Instant) -> bool:
    """Return whether the owner should write to the arbiter now because the record has an older voter list.

    Only the holder of the arbiter's vote can update the record.
    """
    return (
        election.arbiter is not None
        and election.arbiter.has_older_voter_list
        and election.arbiter.may_publish(at)
    )


def _raise_term(election: Election, claim: Claim, at: Instant) -> list[Effect]:
    """Vote for this node in a higher term if a competing term is at least as high as the owner's.

    A voter that voted for another node in a failed campaign can grant the lease only in a higher term.
    """
    competing_terms = [election.state.outbid]
    if election.arbiter is not None:
        competing_terms.append(election.arbiter.competing_term())
    for peer in election.shared.live_peers():
        reported = election.peer_state(peer)
        if (
            reported is not None
            and reported[1].vote is not None
            and reported[1].vote.candidate != election.shared.me
        ):
            competing_terms.append(reported[1].vote.term)
    highest, store = max(competing_terms, default=0), election.shared.store
    if highest < claim.lease.term or store.error or not store.is_idle:
        return []
    return [election.cast_vote(election.shared.me, highest + 1, at)]
