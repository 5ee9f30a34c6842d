"""The initial states from which the exhaustive search of the two-node cluster starts."""

from collections.abc import Callable

from agent.core.ids import NodeId
from tests.simulation.small_world import HIERARCHY, NEW_B, A, B, SmallWorld


def steady_state(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster in which both nodes are running and one of them has the hierarchy in service."""
    world = SmallWorld({**drift, NEW_B: drift[B]})
    for node in (A, B):
        world.start(node, same_boot=False)

    def is_steady() -> bool:
        owner, other = (state.ownership.registers[HIERARCHY].owner for state in world.states.values())
        return owner is not None and owner == other and world.running[owner]

    return _run_until(world, is_steady)


def partitioned(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster whose nodes are partitioned, so that the owner holds an extended lease at the
    arbiter.
    """
    world = steady_state(drift)
    world.toggle("a", "b")
    return _run_until(world, lambda: world.record is not None and world.record.long)


def partition_healed(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster whose partition has just healed, so that the arbiter's lease is no longer extended."""
    world = partitioned(drift)
    world.toggle("a", "b")
    return _run_until(world, lambda: world.record is not None and not world.record.long)


def during_replacement(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster in which a new host has replaced `b`, and `a` has just activated the new voter
    list.
    """
    world = steady_state(drift)
    world.switch_off(B)
    world.newest = world.active_configs[NEW_B] = 1
    world.start(NEW_B, same_boot=False)
    return _run_until(world, lambda: world.active_configs[A] == 1)


def after_replacement(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster in which the host that replaced `b` has completed its rejoin and votes."""
    world = during_replacement(drift)
    return _run_until(world, lambda: world.states[NEW_B].quorum.learning is None)


def old_host_returned(drift: dict[NodeId, int]) -> SmallWorld:
    """Return a cluster in which the replaced host `b` has just been powered on again with its old state."""
    world = after_replacement(drift)
    world.power_cut(B)
    return world


def _run_until(world: SmallWorld, until: Callable[[], bool]) -> SmallWorld:
    for _ in range(40):
        while world.in_flight:
            world.deliver(0)
        if until():
            return world
        world.advance_time()
    raise AssertionError("the cluster did not reach the initial state within 40 heartbeat intervals")
