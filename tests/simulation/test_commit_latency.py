"""Tests of how quickly a register change is committed when the arbiter is the only other reachable voter."""

import pytest

from agent.core.policy.replicas import in_sync_set
from tests.simulation.healthy import healthy_world


@pytest.mark.parametrize("seed", [4, 15])  # Two nodes with replicas and no fencing.
def test_lone_new_owner_commits_reduced_in_sync_set_promptly(seed: int) -> None:
    """The mirror accepts no writes before the commit, so the commit must not wait for the next lease
    renewal.
    """
    world = healthy_world(seed)
    name, grant_ms = world.cluster.hierarchies[0].name, world.grant_ms
    (owner,) = world.in_service(name)
    (heir,) = set(world.cluster.nodes) - {owner}
    machine = world.machines[heir]
    assert machine.agent is not None
    node_context = machine.agent.node.context
    world.power_off(owner)
    assert world.run_until(lambda: node_context.authority.register(name).in_sync == (heir,), 4 * grant_ms)
    changed_at = world.now
    assert world.run_until(
        lambda: in_sync_set.is_committed(node_context, name, (heir,), machine.clock(world.now)),
        within_ms=grant_ms,
    )
    # Allow for two local disk writes and the round trip to the arbiter.
    assert world.now - changed_at <= 2 * world.setting.persist_ms + 20
