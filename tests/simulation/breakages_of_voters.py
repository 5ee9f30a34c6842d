"""Ways to break the rules by which the voters change."""

from __future__ import annotations

import sys
from dataclasses import replace

from agent.core import initial_state
from agent.core.authority import arbiter_vote, joint_arbiter, membership_change, quorum, rejoin
from agent.core.authority.election import Election
from agent.core.ids import Instant
from agent.core.messages import Register
from agent.core.model import Cluster
from tests.simulation.breakages import Patch, mutant


@mutant
def an_outdated_node_writes_at_the_arbiter() -> list[Patch]:
    """A machine that was replaced takes that vote as ever."""
    return [(arbiter_vote, "is_outdated", lambda mine, other: False)]


@mutant
def an_older_register_is_told_to_the_arbiter() -> list[Patch]:
    """By a node that has read the newer one there, and hasn't got it on disk yet."""

    lacks = arbiter_vote.Arbitration.lacks

    def whatever_it_has(self: arbiter_vote.Arbitration, register: Register) -> bool:
        is_other = self.record is not None and self.record.register != register
        return lacks(self, replace(register, term=sys.maxsize) if is_other else register)

    return [(arbiter_vote.Arbitration, "lacks", whatever_it_has)]


@mutant
def a_machine_that_went_is_forgotten() -> list[Patch]:
    """The list before it went, and the one after its name came back, are taken for the same."""
    return [(membership_change, "_forgotten", lambda before, after: [])]


@mutant
def a_new_voter_doesnt_wait_for_the_arbiter() -> list[Patch]:
    """It grants as soon as it has heard all other nodes."""
    return [(arbiter_vote.Arbitration, "shares_voter_list", True)]


@mutant
def a_new_voter_votes_at_once() -> list[Patch]:
    """It waits for nobody."""
    return [(initial_state, "_learning", lambda durable, machine, cluster, at: None)]


@mutant
def voters_change_by_leaps() -> list[Patch]:
    """However many come and go."""
    return [(membership_change, "_too_much", lambda before, after, gone: "")]


@mutant
def a_change_doesnt_wait_for_the_one_before() -> list[Patch]:
    """A node takes up the next one while others haven't got the last."""
    return [(membership_change, "_is_near", lambda table, peer, after: True)]


@mutant
def a_change_follows_the_one_before_at_once() -> list[Patch]:
    """While something may still run by a majority of the list before both."""
    return [(membership_change, "_why_too_soon", lambda table, peer, at: "")]


@mutant
def a_promise_passes_to_the_next_machine() -> list[Patch]:
    """A node takes up a list while it is bound to a machine that goes."""
    return [(membership_change, "_why_bound", lambda seats, peer, at: "")]


@mutant
def a_new_machine_inherits_no_promise() -> list[Patch]:
    """It votes as soon as it has heard all others."""
    return [(rejoin, "_inherit_promises", lambda table, life, at: None)]


@mutant
def an_arbiter_is_replaced_at_once() -> list[Patch]:
    """Some nodes have the vote of the one, and some of the other."""
    return [(membership_change, "_shares_arbiter", lambda before, after: True)]


@mutant
def one_of_two_arbiters_suffices() -> list[Patch]:
    """The vote of both is had though one of them has given its own to another node."""
    return [(joint_arbiter, "_holder", lambda records, me: None)]


@mutant
def an_owner_may_go() -> list[Patch]:
    """While others take it for the owner still, and leave it to that to tell the arbiter who votes."""
    why_not = quorum.QuorumBased.why_no_change

    def regardless(self: quorum.QuorumBased, after: Cluster, at: Instant) -> str:
        why = why_not(self, after, at)
        return "" if "belongs to" in why else why

    return [
        (quorum.QuorumBased, "why_no_change", regardless),
        (Election, "_is_unclaimed", property(lambda self: self.register.owner is None)),
    ]
