"""Tests when an owner depends on a voter's vote, so that the two must restart together.

tests/cluster/reconfig/test_needed_voter.py tests the restart of a needed voter.
"""

import pytest

from agent.core.enums import Quorum
from agent.reconfig.vote_need import VoteNeed, vote_need
from tests.core.reference import A, B, C, running


@pytest.mark.parametrize("arbiter", [False, True])
def test_owner_needs_second_vote_once_third_node_is_dead(arbiter: bool) -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C), arbiter=arbiter)
    assert vote_need(world.node(A).context, B) is VoteNeed.SPARES_IT
    world.power_off(C)
    world.run(10_000)
    assert vote_need(world.node(A).context, B) is VoteNeed.NEEDS_IT
    assert vote_need(world.node(B).context, A) is VoteNeed.SPARES_IT


def test_owner_needs_peer_vote_while_arbiter_is_unavailable() -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    assert vote_need(world.node(A).context, B) is VoteNeed.SPARES_IT
    world.arbiter.away = True
    world.run(60_000)
    assert vote_need(world.node(A).context, B) is VoteNeed.NEEDS_IT


def test_owner_with_full_disk_blocks_restart_of_needed_voter() -> None:
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C))
    world.power_off(C)
    world.machines[A].disk_full = True
    world.crash(A)
    world.start(A)  # An agent writes its state at startup.
    world.run(10_000)
    assert vote_need(world.node(A).context, B) is VoteNeed.CANT_STOP
