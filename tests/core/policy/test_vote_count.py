"""Tests of the count of the votes that remain."""

from collections.abc import Callable

import pytest

from agent.core.authority.election import ARBITER
from agent.core.enums import Quorum
from agent.core.ids import NodeId
from agent.core.policy.vote_count import Absence, VoteCount, count_votes, quorum_loss
from tests.core.reference import A, B, C, running
from tests.simulated.world import World


def count(world: World, at_node: NodeId, *without: NodeId) -> VoteCount:
    node = world.node(at_node)
    return count_votes(node.context, node.state.stepped_at, without=without)


def fill_disk(world: World, node: NodeId) -> None:
    world.machines[node].disk_full = True
    world.crash(node)
    world.start(node)  # An agent writes its state at startup.


@pytest.mark.parametrize("arbiter", [False, True])
def test_healthy_cluster_spares_any_one_vote(arbiter: bool) -> None:
    nodes = (A, B) if arbiter else (A, B, C)
    world = running(quorum=Quorum.MAJORITY, nodes=nodes, arbiter=arbiter)
    for node in nodes:
        assert (count(world, node).absent, count(world, node).spare) == ({}, 1)
        assert all(count(world, node, voter).spare == 0 for voter in count(world, node).present)
    assert not count(world, A, A, B).has_quorum


@pytest.mark.parametrize(
    ("fault", "absence"),
    [
        (World.power_off, Absence.UNREACHABLE),
        (World.stop, Absence.LEFT),
        (World.depart, Absence.DEPARTING),
        (lambda world, node: world.stop(node, goodbye_delay_ms=10_000), Absence.STOPPING),
        (fill_disk, Absence.STORE_FAILED),
    ],
)
def test_every_node_discounts_voter_that_is_gone_or_going(
    fault: Callable[[World, NodeId], None], absence: Absence
) -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))
    fault(world, C)
    world.run(2_900)
    for node in (A, B):
        assert count(world, node).absent == {C: absence}
        assert count(world, node).has_quorum
        assert not count(world, node, B).has_quorum


def test_voter_that_lost_its_state_counts_once_it_votes_again() -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))
    world.lose_disk(C)
    world.machines[C].id = "i-2"
    world.boot(C)
    world.run(1_000)
    assert count(world, A).absent == count(world, C).absent == {C: Absence.REJOINING}
    assert world.run_until(lambda: not count(world, A).absent, within_ms=5_000)


def test_rebooted_owner_counts_once_its_promise_has_expired() -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))
    world.power_off(A)
    world.run(10_000)
    world.boot(A)
    world.run(1_000)
    assert count(world, B).absent == {A: Absence.BOUND}
    assert world.run_until(lambda: not count(world, B).absent, within_ms=5_000)


def test_unavailable_arbiter_does_not_count() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    world.arbiter.away = True
    world.run(60_000)
    for node in (A, B):
        assert count(world, node).absent == {ARBITER: Absence.ARBITER_ERROR}
        assert not count(world, node, A).has_quorum
        assert not count(world, node, B).has_quorum


def test_cluster_without_quorum_needs_no_votes() -> None:
    assert count(running(), A, A, B).has_quorum


def test_only_a_vote_that_is_still_needed_costs_quorum() -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))

    def loss(node: NodeId) -> str:
        return quorum_loss(world.node(B).context, world.node(B).state.stepped_at, node)

    assert not loss(B)
    world.depart(C)
    world.run(1_000)
    assert loss(B) == (
        "the cluster would lose quorum without db-02: 1 of 3 votes would remain "
        "(missing: db-02, db-03 is leaving), and quorum needs 2"
    )
    assert not loss(C), "its vote no longer counts"
