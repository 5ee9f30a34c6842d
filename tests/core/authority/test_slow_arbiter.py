"""Tests that a slow arbiter sustains the owner's lease, whenever the standby is lost."""

import pytest

from agent.core.authority.arbiter_vote import READ_INTERVAL_MS
from agent.core.enums import Quorum
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from tests.simulated.ownership import OwnershipChecker
from tests.simulated.setting import Setting
from tests.simulated.world import World

CLUSTER = Cluster(
    name="shop",
    nodes=("a", "b"),
    paths=(CommPath(name="eth0", priority=1),),
    hierarchies=(Hierarchy(name="db", resources=(Resource(tag="app", kit="k"),), nodes=("a", "b")),),
    quorum=Quorum.MAJORITY,
    arbiter=True,
    heartbeat=Heartbeat(interval_ms=1_000, dead_after_ms=10_000),
)


@pytest.mark.parametrize("phase_ms", range(0, READ_INTERVAL_MS, 1_000))
def test_routine_read_does_not_delay_renewal(phase_ms: int) -> None:
    world = World(CLUSTER, Setting(), checkers=(OwnershipChecker,))
    world.start()
    assert world.run_until(lambda: world.in_service("db") == ["a"], 60_000)
    world.run(5_000 + phase_ms)
    world.arbiter.min_latency_ms, world.arbiter.max_extra_latency_ms = 1_600, 0  # in each direction
    world.power_off("b")
    assert not world.run_until(lambda: world.in_service("db") != ["a"], 20_000)
