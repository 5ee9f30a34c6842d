"""Tests of restarting a hierarchy in place on its owner, with and without faults during the restart."""

from random import Random

import pytest

from agent.core.effects import Kind
from agent.core.events import RestartRequested
from agent.core.ids import NodeId
from tests.simulated.world import World
from tests.simulation.healthy import healthy_world

SEED = 31  # Two nodes and an arbiter, without replication or fencing.

MOVES = (Kind.MOVE_BEGUN, Kind.OUT_OF_SERVICE, Kind.IN_SERVICE)


def request_restart(world: World, owner: NodeId) -> None:
    """Ask the owner's core to restart the first hierarchy in place."""
    machine, name = world.machines[owner], world.cluster.hierarchies[0].name
    assert machine.agent is not None
    world.step(machine, machine.agent, RestartRequested(machine.clock(world.now), name, "it leaks"))


def test_restart_in_place_keeps_owner_and_term() -> None:
    world = healthy_world(SEED)
    name, before = world.cluster.hierarchies[0].name, len(world.notices)
    (owner,) = world.in_service(name)
    term = world.node(owner).context.authority.register(name).term
    for _ in range(2):  # The second request arrives while the restart is in progress.
        request_restart(world, owner)
    world.run(20 * world.grant_ms)
    told = [(node, notice.kind) for _, node, notice in world.notices[before:] if notice.kind in MOVES]
    assert told == [(owner, kind) for kind in MOVES]
    assert world.in_service(name) == [owner]
    assert world.node(owner).context.authority.register(name).term == term


@pytest.mark.parametrize("fault", ["crash", "power_off", "stop", "depart", "cut"])
@pytest.mark.parametrize("seed", range(4))
def test_fault_during_restart_ends_with_exactly_one_serving_node(fault: str, seed: int) -> None:
    world, random = healthy_world(SEED), Random(seed)
    name = world.cluster.hierarchies[0].name
    (owner,) = world.in_service(name)
    request_restart(world, owner)
    world.run(random.randrange(3 * world.grant_ms))
    if fault == "cut":
        world.network.cuts.update(world.network.links)
    else:
        getattr(world, fault)(owner)
    # The invariant checkers fail the test if two nodes run the hierarchy.
    world.run(random.randrange(10 * world.grant_ms))
    world.network.heal()
    for each in world.cluster.nodes:
        world.boot(each)
        world.start(each)
    assert world.run_until(lambda: len(world.in_service(name)) == 1, within_ms=60 * world.grant_ms)
