"""Helpers for tests that start from a healthy, randomly generated cluster."""

from dataclasses import replace

from tests.simulated.world import World
from tests.simulation import options as options_of
from tests.simulation.run import RECOVERY_TIMEOUT, create_world, is_healthy

BALANCED, CONSERVATIVE = 1, 5  # The time scales of the two presets.


def healthy_world(seed: int, preset: int = BALANCED) -> World:
    """Return the seed's cluster, with an arbiter and the preset's timeouts, after it has run stably for a
    while.
    """
    generated = options_of.generate(seed, scale=preset)
    world = create_world(replace(generated, cluster=replace(generated.cluster, arbiter=True)))
    assert world.run_until(lambda: all_healthy(world), RECOVERY_TIMEOUT * world.grant_ms)
    world.run(10 * world.grant_ms)
    return world


def all_healthy(world: World) -> bool:
    """Return whether every hierarchy of the cluster is in a stable, healthy state."""
    return all(is_healthy(world, spec.name) for spec in world.cluster.hierarchies)
