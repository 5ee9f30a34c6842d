"""Tests that an owner that can send but not receive does not disqualify the standbys' replicas."""

from dataclasses import replace

import pytest

from agent.core.model import Heartbeat
from tests.simulated.world import World
from tests.simulation.directed import CANDIDATE, CLUSTER, GRANT_MS, OWNER, SERVICE, VOTER


@pytest.mark.parametrize("intervals", [4, 8])
def test_deaf_owner_keeps_replica_in_sync_after_mirror_timeout(intervals: int) -> None:
    interval_ms = GRANT_MS // intervals
    (spec,) = CLUSTER.hierarchies
    spec = replace(spec, resources=(replace(spec.resources[0], replicated=True),))
    heartbeat = Heartbeat(interval_ms=interval_ms, dead_after_ms=GRANT_MS)
    world = World(replace(CLUSTER, hierarchies=(spec,), heartbeat=heartbeat))
    world.replicate()
    world.start()
    world.run(10 * GRANT_MS + 100)
    assert world.in_service(SERVICE) == [OWNER]
    world.mirrors[SERVICE].keeps_legs_until = world.now + 2 * GRANT_MS
    for node in (CANDIDATE, VOTER):
        world.network.cut_one_way(node, OWNER)
    authority, owner = world.node(OWNER).context.authority, world.machines[OWNER]
    assert owner.agent is not None
    world.run(authority.safe_until(SERVICE) - owner.clock(world.now) - GRANT_MS * 2 // 5)
    world.report_in_sync_set(owner, owner.agent, SERVICE, (OWNER,))
    assert world.run_until(lambda: world.in_service(SERVICE) == [CANDIDATE], 4 * GRANT_MS)
