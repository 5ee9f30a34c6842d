"""An owner that is alone: its peers' grants are no majority without the arbiter's vote.

Nobody else could take over then, and a few slow answers would end what runs. So it holds that vote for long
(`Cluster.alone_ms`). Keeps:
- the arbiter's record says for how long; whoever comes for the vote waits as long (`arbitration`). So a grant
  that is merely late is no reason: too few peers must answer at all;
- only an owner that holds it already asks for so much, and only while every node's last heard version can
  read such a record: an older one would wait for less, or refuse it for ever;
- once the peers' grants suffice again, the vote counts for one more grant at most, whatever was or will be
  answered; only after that may the record say so. Whoever owns it by then writes that, once it may have the
  vote: the record may be of an owner that handed over while the arbiter was silent;
- what runs ends one grant and the margin after its agent's last step all the same
  (`NodeContext.harmless_by`): so neither a guardian nor the agent's next life has to know that a vote was
  held for longer.
"""

from __future__ import annotations

from agent.core.authority.election import ARBITER, Election
from agent.core.authority.state import Claim
from agent.core.ids import Instant, later
from agent.core.protocol_version import LONG_VOTES


def settle_for(seat: Election, claim: Claim, at: Instant) -> int:
    """For how long the arbiter's vote is needed from now on, in ms; it counts for no longer than that."""
    lease, grant_ms = seat.lease(claim), seat.table.grant_ms
    needs_arbiter = lease.holds(at) and not lease.holds(at, without=ARBITER)
    is_alone = seat.table.votes_lacking() > 0 or (seat.arbiter is not None and seat.arbiter.held_long)
    if needs_arbiter and is_alone and seat.table.vocabulary() >= LONG_VOTES:
        return max(seat.table.cluster.alone_ms, grant_ms)
    lease.shorten(ARBITER, later(at, grant_ms))
    return grant_ms


def is_over(seat: Election, for_ms: int, at: Instant) -> bool:
    """Does the arbiter's record still say that it is held for long? Whoever comes would wait for that."""
    arbiter = seat.arbiter
    return arbiter is not None and arbiter.is_long and for_ms == seat.table.grant_ms and arbiter.may_tell(at)
