"""A voter that has lost its memory: its disk was replaced, or its state is another machine's. Or it is new.

It may have promised anything, and what a majority agreed may have rested on the disk that is gone. Keeps:
until no forgotten promise can bind any more, and every other voter has told its newest registers, it grants
nobody and takes nothing over; then it votes only in terms later than all that it heard of. An operator's word
stands for a voter that is off for good.

So a new voter begins as well. It hears only those whose configuration has it, and the arbiter's records must
be by that list of voters, too (`voter_list`). Who goes by another list teaches it nothing: that may be a
replaced machine that is on again. What that machine promised binds the one that takes its place, like a
promise that it has forgotten; and it can promise until the last of the others has the new list.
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
    """The voters that it waits for; (): none, or it forgot nothing."""
    learning = table.life.learning
    if learning is None:
        return ()
    peers = tuple(peer for peer in table.peers if peer not in learning.heard)
    told = all(seat.arbiter is None or seat.arbiter.shares_voter_list for seat in seats)
    return peers if told or ARBITER in learning.heard else (*peers, ARBITER)


def why_unable(table: ElectionContext, seats: Iterable[Election]) -> str:
    """Why nobody should hand anything over to this node; empty if it votes, or does right after its start."""
    if table.life.learning is None:
        return ""
    if names := ", ".join("the arbiter" if each == ARBITER else each for each in missing(table, seats)):
        return f"its stored state is new or lost, so it must first hear from {names}"
    return "it waits until the votes of the machine that it replaces have expired" if _is_heir(table) else ""


def go_on(table: ElectionContext, seats: Iterable[Election], at: Instant) -> list[Effect]:
    """Take part again, once that is safe; say so if it takes long."""
    learning, seats = table.life.learning, tuple(seats)
    assert learning is not None, "it forgot nothing"
    deadlines = table.deadlines
    deadlines.unsettle()
    for seat in seats:
        if seat.life.claim is None:  # it counts no grant of such a term: who voted for a former life is free
            seat.life.ended = max(seat.life.ended, _highest_term(seat))
    if waits_for := missing(table, seats):
        if learning.told or not deadlines.passed(learning.tell_at, at):
            return []
        learning.told = True
        return [notify(at, Kind.STORE_FAILED, Severity.ALARM, _what_to_do(table.me, waits_for))]
    if not learning.has_heard_all:
        learning.has_heard_all = True
        _inherit_promises(table, learning, at)
    is_bound = not deadlines.passed(learning.bound_until, at)
    if is_bound or not table.ledger.is_idle:  # what it heard is on disk, too
        return []
    for seat in seats:
        seat.life.voter.vote = VoteRecord(hierarchy=seat.name, term=_highest_term(seat))
        seat.life.voter.vote_serial = table.ledger.next_serial
    table.life.learning = None
    over = notify(at, Kind.STORE_MENDED, Severity.INFO, say("votes-again"))
    return [table.ledger.record(), *([over] if learning.told else [])]


def _is_heir(table: ElectionContext) -> bool:
    """Did another machine have this node's name?"""
    return table.me in table.cluster.replaced


def _inherit_promises(table: ElectionContext, learning: Learning, at: Instant) -> None:
    """Of that machine: the last of them may have been counted just now."""
    for peer in table.peers if _is_heir(table) else ():
        learning.bound_until = max(learning.bound_until, later(at, table.binds_ms(peer)))


def _highest_term(seat: Election) -> int:
    """Of all that anybody voted, owns or gave up: a vote that was forgotten was in one of these."""
    terms = [seat.register.term, seat.arbiter.highest_term() if seat.arbiter is not None else 0]
    for peer in seat.table.peers:
        if (said := seat.said(peer)) is not None:
            vote = said[1].vote
            terms += [said[0].term, said[1].claims, said[1].gave_up, vote.term if vote is not None else 0]
    return max(terms)


def _what_to_do(me: NodeId, waits_for: tuple[NodeId, ...]) -> Phrase:
    text = say(
        "votes-forgotten", voters=[say("the-arbiter") if each == ARBITER else each for each in waits_for]
    )
    off = next((each for each in waits_for if each != ARBITER), None)
    return text if off is None else say("if-voter-is-off", first=text, voter=off, node=me)
