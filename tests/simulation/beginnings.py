"""The initial states from which the exhaustive search of the two-node cluster starts."""

from __future__ import annotations

from collections.abc import Callable

from agent.core.ids import NodeId
from tests.simulation.small import NAME, NEW_B, A, B, Small


def begun(drift: dict[NodeId, int]) -> Small:
    """Return a cluster in which both nodes are running and one of them has the hierarchy in service."""
    world = Small({**drift, NEW_B: drift[B]})
    for node in (A, B):
        world.start(node, same_boot=False)

    def is_well() -> bool:
        owner, other = (state.ownership.registers[NAME].owner for state in world.states.values())
        return owner is not None and owner == other and world.running[owner]

    return _lived(world, is_well)


def parted(drift: dict[NodeId, int]) -> Small:
    """Return a cluster whose nodes are partitioned, so that the owner holds an extended lease at the
    arbiter.
    """
    world = begun(drift)
    world.toggle("a", "b")
    return _lived(world, lambda: world.record is not None and world.record.long)


def met(drift: dict[NodeId, int]) -> Small:
    """Return a cluster whose partition has just healed, so that the arbiter's lease is no longer extended."""
    world = parted(drift)
    world.toggle("a", "b")
    return _lived(world, lambda: world.record is not None and not world.record.long)


def replacing(drift: dict[NodeId, int]) -> Small:
    """Return a cluster in which a new host has replaced `b`, and `a` has just activated the new voter
    list.
    """
    world = begun(drift)
    world.switch_off(B)
    world.newest = world.files[NEW_B] = 1
    world.start(NEW_B, same_boot=False)
    return _lived(world, lambda: world.files[A] == 1)


def replaced(drift: dict[NodeId, int]) -> Small:
    """Return a cluster in which the host that replaced `b` has completed its rejoin and votes."""
    world = replacing(drift)
    return _lived(world, lambda: world.states[NEW_B].quorum.learning is None)


def returned(drift: dict[NodeId, int]) -> Small:
    """Return a cluster in which the replaced host `b` has just been powered on again with its old state."""
    world = replaced(drift)
    world.power_cut(B)
    return world


def _lived(world: Small, until: Callable[[], bool]) -> Small:
    for _ in range(40):
        while world.flying:
            world.arrive(0)
        if until():
            return world
        world.pass_time()
    raise AssertionError("the cluster did not reach the initial state within 40 heartbeat intervals")
