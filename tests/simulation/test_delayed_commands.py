"""Tests of commands and releases that take effect late, after the situation has changed."""

import pytest

from agent.core.effects import Kind
from agent.core.ids import NodeId
from agent.core.messages import BringInService
from tests.simulated.world import World
from tests.simulation import faults, options, run
from tests.simulation.healthy import healthy_world

SEED = 31  # Two nodes and an arbiter, without replication or fencing.
ORDERLY_STOP_SEED = 28  # As SEED, with a guardian and on_authority_lost = "stop".


def roles(world: World) -> tuple[NodeId, NodeId]:
    """Return the owner of the first hierarchy and the standby node."""
    (owner,) = world.in_service(world.cluster.hierarchies[0].name)
    (other,) = set(world.cluster.nodes) - {owner}
    return owner, other


def test_pending_in_service_command_does_not_take_unattended_hierarchy() -> None:
    """The partitioned standby learns only from the arbiter that the agent has stopped."""
    world = healthy_world(SEED)
    name, grant_ms, (owner, other) = world.cluster.hierarchies[0].name, world.grant_ms, roles(world)
    world.network.cuts.update(world.network.links)
    world.run(2 * grant_ms)
    world.command(other, BringInService(hierarchy=name, node=other))
    world.stop(owner)
    assert world.run_until(lambda: world.machines[owner].agent is None, within_ms=grant_ms)
    # The arbiter's promise to the owner expires. The checkers fail the test if two nodes run the hierarchy.
    world.run(5 * grant_ms)
    assert world.in_service(name) == [owner]


def test_owner_keeps_hierarchy_after_unpersisted_release_and_new_grants() -> None:
    """The target of a release has no majority, and must not start once the partition heals."""
    world = healthy_world(SEED)
    name, grant_ms, (owner, other) = world.cluster.hierarchies[0].name, world.grant_ms, roles(world)
    machine = world.machines[owner]
    world.arbiter.unreachable.add(other)
    machine.disk_full = True
    world.command(owner, BringInService(hierarchy=name, node=other))
    world.run(2 * grant_ms)
    assert owner not in world.occupied(name), "it is released, and the other one can't take it"
    world.network.cuts.update(world.network.links)
    machine.disk_full = False
    world.crash(owner)
    world.start(owner)
    assert world.run_until(lambda: world.in_service(name) == [owner], within_ms=10 * grant_ms)
    world.network.heal()
    world.arbiter.heal()
    world.run(10 * grant_ms)  # The invariant checkers fail the test if two nodes run the hierarchy.
    assert world.in_service(name) == world.holders(name) == [owner]


@pytest.mark.parametrize("heard", [False, True], ids=["parted", "heard"])
def test_agent_stopped_after_losing_authority_finishes_removing_resources(heard: bool) -> None:
    """A stopping agent must keep making decisions, or the guardian resets the host.

    The agent must also send no goodbye, because peers wait for a node that has left cleanly.
    """
    world = healthy_world(ORDERLY_STOP_SEED)
    name, grant_ms, (owner, other) = world.cluster.hierarchies[0].name, world.grant_ms, roles(world)
    machine = world.machines[owner]
    world.network.cuts.update(world.network.links)
    world.arbiter.unreachable.update({owner, other})
    machine.slow = 20  # The agent is still removing resources when it is asked to stop.
    assert machine.agent is not None
    life = machine.agent.node.state.hierarchies[name]
    assert world.run_until(lambda: life.harmless_by is not None, within_ms=4 * grant_ms)
    if heard:
        world.network.heal()
    world.stop(owner)
    assert world.run_until(lambda: owner not in world.occupied(name), within_ms=world.cluster.stop_within_ms)
    assert machine.powered
    assert not world.counts["resets by the guardian"]
    world.arbiter.heal()
    assert world.run_until(lambda: world.in_service(name) == [other], within_ms=20 * grant_ms)


def test_simulated_operator_restarts_resource_whose_stop_arrives_late() -> None:
    """The simulated operator must check again, because the stop command may still be in flight."""
    chosen = options.generate(20_000_278, scale=100)
    add, stop = "375019 change n3 n2 0.0923", "939718 change n1 n3 0.0980"
    world = run.simulate(chosen, [faults.parse(add), faults.parse(stop)])
    told = [notice.text for _, _, notice in world.notices if notice.kind is Kind.COMMAND]
    assert told[:2] == ["kit: stopping h0-1 on n2", "kit: starting h0-1 on n2"]
