"""Safe rejoin of a voter that is new, has lost its stored state, or has the state of another host.

Such a voter may have forgotten a promise, and a committed register may have depended on the lost disk.

Invariants:
- The node grants no vote and takes over nothing until every forgotten promise has expired and every other
  voter has reported its newest registers. An operator's confirmation replaces the report of a voter that is
  permanently off.
- Afterwards, the node votes only in terms later than every term that it has learned of.

A new voter starts in the same way. It receives reports only from nodes whose configuration includes it, and
the arbiter's records must use the same voter list (`membership`). A report from a node with a different list
does not count, because that node may be a replaced host that was powered on again. The promises of a replaced
host bind its replacement like forgotten promises, and the replaced host can make promises until the last of
the other nodes has the new list.
"""

from __future__ import annotations

from collections.abc import Iterable

from agent.core.authority.election import ARBITER, Election, ElectionContext
from agent.core.authority.state import Learning
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.ids import Instant, NodeId, later
from agent.core.messages import VoteRecord
from agent.core.phrases import Phrase, say


def missing(table: ElectionContext, seats: Iterable[Election]) -> tuple[NodeId, ...]:
    """Return the voters whose reports the rejoining node still awaits, or () if the node is not rejoining."""
    progress = table.life.learning
    if progress is None:
        return ()
    peers = tuple(peer for peer in table.peers if peer not in progress.heard)
    arbiter_is_current = all(
        election.arbiter is None or election.arbiter.shares_voter_list for election in seats
    )
    return peers if arbiter_is_current or ARBITER in progress.heard else (*peers, ARBITER)


def why_unable(table: ElectionContext, seats: Iterable[Election]) -> str:
    """Return the reason why a rejoining node cannot take over a hierarchy, or "".

    The result is also "" if the node only waits for the short promise period that follows every agent start.
    """
    if table.life.learning is None:
        return ""
    if names := ", ".join("the arbiter" if voter == ARBITER else voter for voter in missing(table, seats)):
        return f"the node's stored state is new or was lost, so it must first hear from {names}"
    return (
        "the node is waiting for the votes of the host that it replaces to expire" if _is_heir(table) else ""
    )


def go_on(table: ElectionContext, seats: Iterable[Election], at: Instant) -> list[Effect]:
    """Resume voting once the rejoin is complete, and raise an alarm if voters are missing for too long."""
    progress, seats = table.life.learning, tuple(seats)
    assert progress is not None, "the node is not rejoining"
    deadlines = table.deadlines
    deadlines.unsettle()
    for election in seats:
        # This node counts no grants for these terms, so peers that voted for a previous run can be freed.
        if election.life.claim is None:
            election.life.ended = max(election.life.ended, _highest_term(election))
    if awaited := missing(table, seats):
        if progress.told or not deadlines.passed(progress.tell_at, at):
            return []
        progress.told = True
        return [notify(at, Kind.STORE_FAILED, Severity.ALARM, _what_to_do(table.me, awaited))]
    if not progress.has_heard_all:
        progress.has_heard_all = True
        _inherit_promises(table, progress, at)
    is_bound = not deadlines.passed(progress.bound_until, at)
    if is_bound or not table.ledger.is_idle:  # The registers learned from the peers must be on disk too.
        return []
    for election in seats:
        election.life.voter.vote = VoteRecord(hierarchy=election.name, term=_highest_term(election))
        election.life.voter.vote_serial = table.ledger.next_serial
    table.life.learning = None
    notice = notify(at, Kind.STORE_MENDED, Severity.INFO, say("votes-again"))
    return [table.ledger.record(), *([notice] if progress.told else [])]


def _is_heir(table: ElectionContext) -> bool:
    """Return whether this host replaces another host that had the same node name."""
    return table.me in table.cluster.replaced


def _inherit_promises(table: ElectionContext, learning: Learning, at: Instant) -> None:
    """Make a replacement host wait one more promise duration, because the old host may have just voted."""
    for peer in table.peers if _is_heir(table) else ():
        learning.bound_until = max(learning.bound_until, later(at, table.binds_ms(peer)))


def _highest_term(seat: Election) -> int:
    """Return the highest term that any voter has voted in, owned or given up, which bounds any lost vote."""
    terms = [seat.register.term, seat.arbiter.highest_term() if seat.arbiter is not None else 0]
    for peer in seat.table.peers:
        if (reported := seat.said(peer)) is not None:
            vote = reported[1].vote
            terms += [
                reported[0].term,
                reported[1].claims,
                reported[1].gave_up,
                vote.term if vote is not None else 0,
            ]
    return max(terms)


def _what_to_do(me: NodeId, waits_for: tuple[NodeId, ...]) -> Phrase:
    """Build the alarm text that lists the awaited voters and explains how to confirm that one is off."""
    text = say(
        "votes-forgotten", voters=[say("the-arbiter") if voter == ARBITER else voter for voter in waits_for]
    )
    first_node = next((voter for voter in waits_for if voter != ARBITER), None)
    return text if first_node is None else say("if-voter-is-off", first=text, voter=first_node, node=me)
