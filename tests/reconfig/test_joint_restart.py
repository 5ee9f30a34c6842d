"""Whose vote an owner needs. What follows from it: tests/cluster/reconfig/test_needed_votes.py."""

import pytest

from agent.core.enums import Quorum
from agent.reconfig.joint_restart import VoteNeed, need_of
from tests.core.reference import A, B, C, running


@pytest.mark.parametrize("arbiter", [False, True])
def test_of_three_nodes_the_second_is_needed_once_the_third_is_dead(arbiter: bool) -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C), arbiter=arbiter)
    assert need_of(world.node(A).parts, B) is VoteNeed.SPARES_IT
    world.power_off(C)
    world.run(10_000)
    assert need_of(world.node(A).parts, B) is VoteNeed.NEEDS_IT
    assert need_of(world.node(B).parts, A) is VoteNeed.SPARES_IT


def test_of_two_nodes_the_second_is_needed_while_the_arbiter_is_away() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    assert need_of(world.node(A).parts, B) is VoteNeed.SPARES_IT
    world.arbiter.away = True
    world.run(60_000)
    assert need_of(world.node(A).parts, B) is VoteNeed.NEEDS_IT


def test_an_owner_that_could_not_record_the_consent_keeps_its_voter_waiting() -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))
    world.power_off(C)
    world.machines[A].disk_full = True
    world.crash(A)
    world.start(A)  # an agent writes its state when it starts
    world.run(10_000)
    assert need_of(world.node(A).parts, B) is VoteNeed.CANT_STOP
