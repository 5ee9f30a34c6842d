"""Why a node doesn't run a hierarchy: one answer names the first thing in the way, and when that ends."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.blocker import Blocker
from agent.core.enums import Quorum, Reason
from agent.core.ids import FOREVER, NodeId
from agent.core.model import Confirmation
from agent.core.policy.takeover import look
from tests.core.reference import GROUPWARE, A, B, C, cluster, groupware, running, take_out
from tests.simulated.world import World

NODES = (A, B, C)


def voting() -> World:
    """Three nodes, in service on the first."""
    world = World(cluster(groupware(nodes=NODES), nodes=NODES, quorum=Quorum.MAJORITY))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.run(2_000)
    return world


def wait(world: World, node: NodeId) -> Blocker | None:
    return look(world.node(node).parts, GROUPWARE, world.machines[node].clock(world.now)).wait


def test_a_node_that_is_bound_by_its_promise_waits_for_its_end_and_calls_nobody_a_refuser() -> None:
    world, told = voting(), list[Reason | None]()

    def taken() -> bool:
        told.append(world.node(B).state.hierarchies[GROUPWARE].candidacy.waits_for)
        return world.in_service(GROUPWARE) == [B]

    world.power_off(A)
    assert world.run_until(taken, within_ms=10_000)
    assert set(told) == {None, Reason.PROMISED}


def test_the_answer_is_the_first_thing_in_the_way_and_when_it_ends() -> None:
    world = voting()
    assert wait(world, B) == Blocker(Reason.OWNER_RUNS_IT)
    world.power_off(A)
    assert world.run_until(lambda: wait(world, B) != Blocker(Reason.OWNER_RUNS_IT), within_ms=10_000)
    bound, third = wait(world, B), wait(world, C)
    assert bound is not None
    assert bound.reason is Reason.PROMISED
    assert world.machines[B].clock(world.now) < bound.until < FOREVER
    assert third is not None
    assert third.reason is Reason.NOT_FIRST
    assert third.until > bound.until
    world.run(5_000)
    world.command(B, take_out())
    world.run(5_000)
    assert wait(world, B) == wait(world, C) == Blocker(Reason.HELD)


def test_where_too_few_voters_answer_nobody_is_said_to_refuse() -> None:
    world = voting()
    world.power_off(A)
    world.power_off(C)
    world.run(10_000)
    assert wait(world, B) == Blocker(Reason.UNREACHED)
    assert world.node(B).state.hierarchies[GROUPWARE].candidacy.waits_for is Reason.UNREACHED


def test_a_cold_start_says_until_when_it_waits_for_others_and_then_doesnt_wait() -> None:
    world = World(cluster(startup_grace_ms=20_000))
    world.start(B)
    world.run(10_000)
    found = wait(world, B)
    assert found is not None
    assert found.reason is Reason.WAITING
    left_ms = found.until - world.machines[B].clock(world.now)
    assert 0 < left_ms <= 10_000
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=left_ms + 3_000)


@pytest.mark.parametrize("default", [True, False])
def test_a_question_says_until_when_it_waits_only_if_silence_means_yes(default: bool) -> None:
    world = running(replace(groupware(), confirm=Confirmation(within_ms=60_000, default=default)))
    world.power_off(A)
    world.run(10_000)
    found = wait(world, B)
    assert found is not None
    assert found.reason is Reason.CONFIRMING
    if not default:
        assert found.until == FOREVER
        return
    left_ms = found.until - world.machines[B].clock(world.now)
    assert 50_000 < left_ms < 60_000
    world.run(left_ms - 1_000)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=4_000)


def test_while_the_arbiters_vote_is_still_the_lost_owners_that_is_said_and_until_when() -> None:
    world = World(cluster(groupware(), quorum=Quorum.MAJORITY, arbiter=True))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.network.part(A, B)
    world.run(20_000)  # the owner is alone, and holds that vote for long
    world.power_off(A)
    world.run(5_000)
    bound = wait(world, B)
    assert bound is not None
    assert bound.reason is Reason.ARBITER_BOUND
    now = world.machines[B].clock(world.now)
    assert now < bound.until < now + 40_000
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=bound.until - now + 2_000)
