"""Extended arbiter lease for an owner that has no majority without the arbiter's vote.

While the peers are unreachable, no other node could take over, yet a few slow responses from the arbiter
would make the owner self-fence. The owner therefore holds the arbiter's vote for longer than the normal lease
duration (`Cluster.alone_ms`, configured as `arbiter_silence`).

Invariants:
- The arbiter's record states the duration, and any candidate waits that long for the vote (`arbiter_vote`). A
  late grant is therefore no reason to extend the lease: too few peers must be reachable.
- Only an owner with a valid lease requests the extension.
- Once the peers' grants suffice again, the arbiter's vote counts for at most one more normal lease duration,
  whatever responses have arrived or will arrive. Only after the lease is shortened may the record state the
  normal duration. The node that is the owner at that point rewrites the record as soon as it may take the
  vote, because the record may belong to an owner that handed over while the arbiter was unavailable.
- The self-fence deadline remains at most one normal lease duration plus the margin after the agent's last
  step (`NodeContext.self_fence_deadline`). Neither the guardian nor a restarted agent needs to know about the
  extension.
"""

from agent.core.authority.election import ARBITER, Election
from agent.core.authority.state import Claim
from agent.core.ids import Instant, later


def adjust_duration(election: Election, claim: Claim, at: Instant) -> int:
    """Return the duration in ms for which the owner should request the arbiter's vote from now on.

    If the extended lease is not needed, also shorten the arbiter's current grant to the normal duration.
    """
    lease, grant_ms = election.lease(claim), election.shared.grant_ms
    needs_arbiter = lease.is_valid(at) and not lease.is_valid(at, without=ARBITER)
    is_isolated = election.shared.missing_votes() > 0 or (
        election.arbiter is not None and election.arbiter.is_extended_by_me
    )
    if needs_arbiter and is_isolated:
        return max(election.shared.cluster.alone_ms, grant_ms)
    lease.shorten(ARBITER, later(at, grant_ms))
    return grant_ms


def should_reset_record(election: Election, duration_ms: int, at: Instant) -> bool:
    """Return whether to rewrite an arbiter record that states an extended lease that is no longer needed.

    Such a record would make the next candidate wait for the whole extended duration.
    """
    arbiter = election.arbiter
    return (
        arbiter is not None
        and arbiter.is_extended
        and duration_ms == election.shared.grant_ms
        and arbiter.may_publish(at)
    )
