"""Tests that a node which returns without reaching its peer learns from the arbiter what it has missed."""

from dataclasses import replace

from agent.core.enums import Quorum
from agent.core.messages import BringInService
from agent.core.model import Thing
from tests.core.reference import GROUPWARE, A, B, cluster, groupware, take_out_of_service
from tests.simulated.world import World


def with_standby_off() -> World:
    """Return a cluster with the hierarchy in service on db-01 while db-02 is powered off."""
    spec = groupware()
    things = tuple(replace(each, touches=(Thing(each.tag),)) for each in spec.resources)
    world = World(cluster(replace(spec, resources=things), quorum=Quorum.MAJORITY, arbiter=True))
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=20_000)
    world.run(3_000)
    world.power_off(B)
    world.run(20_000)
    return world


def boot_standby_partitioned(world: World) -> None:
    """Boot db-02 so that it reaches the arbiter but not db-01, and run for two minutes."""
    world.network.partition(A, B)
    world.boot(B)
    world.run(120_000)
    world.verify()


def test_returning_node_keeps_hierarchy_out_of_service() -> None:
    world = with_standby_off()
    world.command(A, take_out_of_service())
    world.run(5_000)
    boot_standby_partitioned(world)
    assert not world.occupied(GROUPWARE)


def test_returning_node_does_not_start_renamed_hierarchy_under_old_name() -> None:
    world = with_standby_off()
    world.command(A, take_out_of_service())
    world.run(5_000)
    spec = world.cluster.hierarchies[0]
    office = replace(spec, name=type(spec.name)("office"))
    world.reload(replace(world.cluster, hierarchies=(office,)), A)
    world.run(1_000)  # Let the probes find out what is running.
    world.command(A, BringInService(hierarchy=office.name, owner_is_off=B))
    world.run(5_000)
    assert world.machines[A].occupied
    boot_standby_partitioned(world)
    assert not world.machines[B].occupied
