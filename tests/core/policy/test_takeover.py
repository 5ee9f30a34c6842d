"""Tests of the takeover blocker, which names the first reason why a node does not take over and when it
ends.
"""

from dataclasses import replace

import pytest

from agent.core.blocker import Blocker
from agent.core.enums import Quorum, Reason
from agent.core.ids import FOREVER, NodeId
from agent.core.model import Confirmation
from agent.core.policy.ownership.takeover import evaluate
from tests.core.reference import GROUPWARE, A, B, C, cluster, groupware, running, take_out_of_service
from tests.simulated.world import World

NODES = (A, B, C)


def running_with_majority() -> World:
    """Return a three-node cluster with majority quorum and the hierarchy in service on db-01."""
    world = World(cluster(groupware(nodes=NODES), nodes=NODES, quorum=Quorum.MAJORITY))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.run(2_000)
    return world


def takeover_blocker(world: World, node: NodeId) -> Blocker | None:
    return evaluate(world.node(node).context, GROUPWARE, world.machines[node].clock(world.now)).blocker


def test_node_bound_by_promise_reports_only_promised() -> None:
    world, told = running_with_majority(), list[Reason | None]()

    def taken() -> bool:
        told.append(world.node(B).state.hierarchies[GROUPWARE].candidacy.waits_for)
        return world.in_service(GROUPWARE) == [B]

    world.power_off(A)
    assert world.run_until(taken, within_ms=10_000)
    assert set(told) == {None, Reason.PROMISED}


def test_blocker_names_first_reason_and_its_expiry() -> None:
    world = running_with_majority()
    assert takeover_blocker(world, B) == Blocker(Reason.OWNER_RUNS_IT)
    world.power_off(A)
    assert world.run_until(
        lambda: takeover_blocker(world, B) != Blocker(Reason.OWNER_RUNS_IT), within_ms=10_000
    )
    bound, third = takeover_blocker(world, B), takeover_blocker(world, C)
    assert bound is not None
    assert bound.reason is Reason.PROMISED
    assert world.machines[B].clock(world.now) < bound.until < FOREVER
    assert third is not None
    assert third.reason is Reason.NOT_FIRST
    assert third.until > bound.until
    world.run(5_000)
    world.command(B, take_out_of_service())
    world.run(5_000)
    assert takeover_blocker(world, B) == takeover_blocker(world, C) == Blocker(Reason.HELD)


def test_missing_voters_are_reported_as_unreached_not_refusing() -> None:
    world = running_with_majority()
    world.power_off(A)
    world.power_off(C)
    world.run(10_000)
    assert takeover_blocker(world, B) == Blocker(Reason.UNREACHED)
    assert world.node(B).state.hierarchies[GROUPWARE].candidacy.waits_for is Reason.UNREACHED


def test_cold_start_blocker_expires_with_startup_grace() -> None:
    world = World(cluster(startup_grace_ms=20_000))
    world.start(B)
    world.run(10_000)
    found = takeover_blocker(world, B)
    assert found is not None
    assert found.reason is Reason.WAITING
    left_ms = found.until - world.machines[B].clock(world.now)
    assert 0 < left_ms <= 10_000
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=left_ms + 3_000)


@pytest.mark.parametrize("default", [True, False])
def test_confirmation_blocker_has_expiry_only_if_default_is_yes(default: bool) -> None:
    world = running(replace(groupware(), confirm=Confirmation(within_ms=60_000, default=default)))
    world.power_off(A)
    world.run(10_000)
    found = takeover_blocker(world, B)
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


def test_arbiter_blocker_reports_expiry_of_extended_lease() -> None:
    world = World(cluster(groupware(), quorum=Quorum.MAJORITY, arbiter=True))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.network.partition(A, B)
    world.run(20_000)  # The owner is alone and obtains an extended lease from the arbiter.
    world.power_off(A)
    world.run(5_000)
    bound = takeover_blocker(world, B)
    assert bound is not None
    assert bound.reason is Reason.ARBITER_BOUND
    now = world.machines[B].clock(world.now)
    assert now < bound.until < now + 40_000
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=bound.until - now + 2_000)
