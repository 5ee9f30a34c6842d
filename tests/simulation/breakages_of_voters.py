"""Mutants of the membership change protocol, which adds, removes and replaces voters."""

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
    """Let a replaced host take the arbiter's vote although its voter list is outdated."""
    return [(arbiter_vote, "is_outdated", lambda mine, other: False)]


@mutant
def an_older_register_is_told_to_the_arbiter() -> list[Patch]:
    """Let a node overwrite the arbiter's register with an older one while the newer one is not yet on its
    disk.
    """

    lacks = arbiter_vote.Arbitration.lacks

    def whatever_it_has(self: arbiter_vote.Arbitration, register: Register) -> bool:
        is_other = self.record is not None and self.record.register != register
        return lacks(self, replace(register, term=sys.maxsize) if is_other else register)

    return [(arbiter_vote.Arbitration, "lacks", whatever_it_has)]


@mutant
def a_machine_that_went_is_forgotten() -> list[Patch]:
    """Allow a node to be removed without an entry in `cluster.replaced`.

    If a new host later reuses the name, its voter list cannot be distinguished from the list before the
    removal.
    """
    return [(membership_change, "_forgotten", lambda before, after: [])]


@mutant
def a_new_voter_doesnt_wait_for_the_arbiter() -> list[Patch]:
    """Let a new voter grant leases once it has heard from all nodes, before the arbiter has the new voter
    list.
    """
    return [(arbiter_vote.Arbitration, "shares_voter_list", True)]


@mutant
def a_new_voter_votes_at_once() -> list[Patch]:
    """Let a new voter vote immediately, without the rejoin procedure."""
    return [(initial_state, "_learning", lambda durable, machine, cluster, at: None)]


@mutant
def voters_change_by_leaps() -> list[Patch]:
    """Allow one membership change to add or remove any number of voters."""
    return [(membership_change, "_too_much", lambda before, after, gone: "")]


@mutant
def a_change_doesnt_wait_for_the_one_before() -> list[Patch]:
    """Let a node activate the next voter list while some peers have not yet activated the previous one."""
    return [(membership_change, "_is_near", lambda table, peer, after: True)]


@mutant
def a_change_follows_the_one_before_at_once() -> list[Patch]:
    """Allow a second membership change while a lease from the voter list before the first may still be in
    use.
    """
    return [(membership_change, "_why_too_soon", lambda table, peer, at: "")]


@mutant
def a_promise_passes_to_the_next_machine() -> list[Patch]:
    """Let a node activate a new voter list while it is still bound by a promise to a departing host."""
    return [(membership_change, "_why_bound", lambda seats, peer, at: "")]


@mutant
def a_new_machine_inherits_no_promise() -> list[Patch]:
    """Let a replacement host vote once it has heard from all nodes, ignoring the promises of its
    predecessor.
    """
    return [(rejoin, "_inherit_promises", lambda table, life, at: None)]


@mutant
def an_arbiter_is_replaced_at_once() -> list[Patch]:
    """Allow the arbiter to be replaced in one step, so that nodes can count the votes of different
    arbiters.
    """
    return [(membership_change, "_shares_arbiter", lambda before, after: True)]


@mutant
def one_of_two_arbiters_suffices() -> list[Patch]:
    """Grant the joint vote of two arbiters although one of them has voted for another node."""
    return [(joint_arbiter, "_holder", lambda records, me: None)]


@mutant
def an_owner_may_go() -> list[Patch]:
    """Allow the owner's host to be removed or replaced.

    The other nodes then still consider that node the owner, and leave it to publish the voter list at the
    arbiter.
    """
    original = quorum.QuorumBased.why_no_change

    def regardless(self: quorum.QuorumBased, after: Cluster, at: Instant) -> str:
        rejection = original(self, after, at)
        return "" if "belongs to" in rejection else rejection

    return [
        (quorum.QuorumBased, "why_no_change", regardless),
        (Election, "_is_unclaimed", property(lambda self: self.register.owner is None)),
    ]
