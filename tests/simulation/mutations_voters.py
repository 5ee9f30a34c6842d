"""Mutants of the membership change protocol, which adds, removes and replaces voters."""

import sys
from dataclasses import replace

from agent.core import initial_state
from agent.core.authority import arbiter_vote, forced_quorum, joint_arbiter, membership_change, quorum, rejoin
from agent.core.authority.election import Election
from agent.core.ids import Instant
from agent.core.messages import Register
from agent.core.model import Cluster
from agent.core.policy.planned import removal
from tests.simulation.mutations import Patch, mutant


@mutant
def outdated_node_writes_arbiter() -> list[Patch]:
    """Let a replaced host take the arbiter's vote although its voter list is outdated."""
    return [(arbiter_vote, "is_outdated", lambda mine, other: False)]


@mutant
def older_register_written_to_arbiter() -> list[Patch]:
    """Let a node overwrite the arbiter's register with an older one while the newer one is not yet on its
    disk.
    """

    lacks = arbiter_vote.ArbiterVote.needs_register

    def publish_any_register(self: arbiter_vote.ArbiterVote, register: Register) -> bool:
        is_other = self.record is not None and self.record.register != register
        return lacks(self, replace(register, term=sys.maxsize) if is_other else register)

    return [(arbiter_vote.ArbiterVote, "needs_register", publish_any_register)]


@mutant
def removed_host_not_recorded() -> list[Patch]:
    """Allow a node to be removed without an entry in `cluster.replaced`.

    If a new host later reuses the name, its voter list cannot be distinguished from the list before the
    removal.
    """
    return [(membership_change, "_missing_from_replaced", lambda before, after: [])]


@mutant
def new_voter_does_not_wait_for_arbiter() -> list[Patch]:
    """Let a new voter grant leases once it has heard from all nodes, before the arbiter has the new voter
    list.
    """
    return [(arbiter_vote.ArbiterVote, "shares_voter_list", True)]


@mutant
def new_voter_skips_rejoin() -> list[Patch]:
    """Let a new voter vote immediately, without the rejoin procedure."""
    return [(initial_state, "_rejoin_state", lambda durable, machine, cluster, at: None)]


@mutant
def many_voters_change_at_once() -> list[Patch]:
    """Allow one membership change to add or remove any number of voters."""
    return [(membership_change, "_step_rejection", lambda before, after, gone: "")]


@mutant
def membership_changes_overlap() -> list[Patch]:
    """Let a node activate the next voter list while some peers have not yet activated the previous one."""
    return [(membership_change, "_uses_current_or_new_list", lambda table, peer, after: True)]


@mutant
def no_delay_between_membership_changes() -> list[Patch]:
    """Allow a second membership change while a lease from the voter list before the first may still be in
    use.
    """
    return [(membership_change, "_recent_restart_rejection", lambda table, peer, at: "")]


@mutant
def change_ignores_promise_to_old_host() -> list[Patch]:
    """Let a node activate a new voter list while it is still bound by a promise to a departing host."""
    return [(membership_change, "_promise_rejection", lambda seats, peer, at: "")]


@mutant
def replacement_inherits_no_promise() -> list[Patch]:
    """Let a replacement host vote once it has heard from all nodes, ignoring the promises of its
    predecessor.
    """
    return [(rejoin, "_inherit_promises", lambda table, life, at: None)]


@mutant
def arbiter_replaced_in_one_step() -> list[Patch]:
    """Allow the arbiter to be replaced in one step, so that nodes can count the votes of different
    arbiters.
    """
    return [(membership_change, "_shares_arbiter", lambda before, after: True)]


@mutant
def one_of_two_arbiters_suffices() -> list[Patch]:
    """Grant the joint vote of two arbiters although one of them has voted for another node."""
    return [(joint_arbiter, "_merged_candidate", lambda records, me: None)]


@mutant
def owner_may_be_removed() -> list[Patch]:
    """Allow the owner's host to be removed or replaced.

    The other nodes then still consider that node the owner, and leave it to publish the voter list at the
    arbiter.
    """
    original = quorum.QuorumBased.membership_change_rejection

    def ignore_ownership(self: quorum.QuorumBased, after: Cluster, at: Instant) -> str:
        rejection = original(self, after, at)
        return "" if "is owned by" in rejection else rejection

    return [
        (quorum.QuorumBased, "membership_change_rejection", ignore_ownership),
        (Election, "_is_unclaimed", property(lambda self: self.register.owner is None)),
    ]


@mutant
def forced_survivor_trusts_its_replica() -> list[Patch]:
    """Let a survivor of `kage quorum force` rely on an in-sync set that the lost majority has changed."""
    return [(forced_quorum, "_trusted_replicas", lambda register, lost: register.in_sync)]


@mutant
def removal_notice_ignored() -> list[Patch]:
    """Let removed hosts keep voting for each other after a member has reported their removal."""
    return [(removal, "handle_notice", lambda context, event: [])]


@mutant
def quorum_forced_despite_majority() -> list[Patch]:
    """Let a node force quorum although the nodes that it removes are responding."""
    return [(forced_quorum, "request_rejection", lambda shared, elections, nodes, at: "")]
