"""Tests of competing campaigns for the same hierarchy, and of the backoff between them."""

import pytest

from agent.core.enums import Quorum
from agent.core.ids import NodeId
from tests.core.reference import GROUPWARE, A, B, C, bring_in_service, cluster, groupware
from tests.simulated.world import World

D, E = NodeId("db-04"), NodeId("db-05")
NODES = (A, B, C, D, E)


@pytest.mark.parametrize("persist_ms", [1, 20, 100, 200])
@pytest.mark.parametrize("count", [3, 4, 5])
def test_competing_candidates_elect_owner_despite_slow_disks(count: int, persist_ms: int) -> None:
    nodes = NODES[:count]
    world = World(cluster(groupware(nodes=nodes), nodes=nodes, quorum=Quorum.MAJORITY))
    for machine in world.machines.values():
        machine.persist_ms = persist_ms
    world.start()
    assert world.run_until(lambda: bool(world.in_service(GROUPWARE)), within_ms=60_000)
    world.run(2_000)
    (owner,) = world.in_service(GROUPWARE)
    world.power_off(owner)
    assert world.run_until(lambda: bool(world.in_service(GROUPWARE)), within_ms=30_000)


def test_switchover_bypasses_campaign_backoff_of_target() -> None:
    world = World(cluster(groupware(nodes=(A, B, C)), nodes=(A, B, C), quorum=Quorum.MAJORITY))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
    world.network.partition(A, B)
    seat = world.node(B).state.quorum.seats[GROUPWARE]
    assert world.run_until(lambda: seat.retry_at > world.node(B).state.stepped_at + 4_000, within_ms=120_000)
    world.network.heal()
    world.run(1_000)
    assert seat.retry_at > world.node(B).state.stepped_at + 2_000
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=1_500)
