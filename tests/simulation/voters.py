"""Simulation of one seed in which membership changes are added to the usual random faults."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from agent.core.model import Hierarchy
from agent.core.protocol_version import NEWEST
from tests.simulated.arbiter import FIRST
from tests.simulated.world import World
from tests.simulation import faults as faults_of
from tests.simulation import options as options_of
from tests.simulation.faults import Faults
from tests.simulation.run import begun, lived
from tests.simulation.voter_changes import VoterChanges
from tests.simulation.worst_moments import WorstMoments

KINDS = ("replace", "replace", "replace", "add", "remove", "arbiter")
ARBITERS_TOO = (*KINDS, *["another arbiter"] * 4)  # The kinds of change for every fifth seed.
LONGER = 30  # In units of `dead_after`: how long adversarial changes continue after the last random fault.
STOPS_WITHIN = 4  # In units of `dead_after`: the `stop_timeout` of clusters with adversarial changes.


class AmidFaults(Faults):
    """A fault injector that also schedules one to five membership changes."""

    def __init__(self, world: World, seed: int, until: int) -> None:
        super().__init__(world)
        random = Random(seed + 4_000_000_007)
        kinds = ARBITERS_TOO if seed % 5 == 3 else KINDS
        self._changes = (
            WorstMoments(world, random, kinds) if _is_unlucky(seed) else VoterChanges(world, random)
        )
        for _ in range(random.randint(1, 5)):
            world.at(random.randrange(until), self._changes.change, random.choice(kinds))

    def heal(self) -> None:
        """Complete or abandon the membership change in progress, and then remove all faults."""
        self._changes.settle()
        super().heal()

    def mend_files(self) -> None:
        """Leave the configuration files unchanged, because each agent activates the newest voter list by
        itself.
        """


def live(seed: int, scale: int = 0) -> World:
    """Run one seed with membership changes to its end. Raise `ViolationError` if an invariant is violated."""
    options = options_of.draw(seed, scale=scale)
    specs = tuple(map(_plain, options.cluster.hierarchies))
    options = replace(
        options,
        cluster=replace(options.cluster, voters_mark="0", arbiters=(FIRST,), hierarchies=specs),
        setting=replace(options.setting, clusters={}),
        mirrored=False,
        speak=(NEWEST,),
    )
    schedule = faults_of.draw(options)
    if _is_unlucky(seed):
        schedule.append(replace(schedule[-1], at=schedule[-1].at + LONGER * options.grant_ms))
        if options.cluster.stop_within_ms:
            slow = replace(options.cluster, stop_within_ms=STOPS_WITHIN * options.grant_ms)
            options = replace(options, cluster=slow)
    with options_of.scaled(options.scale):
        world = begun(options)
        return lived(world, AmidFaults(world, seed, schedule[-1].at), options, schedule)


def _is_unlucky(seed: int) -> bool:
    """Return whether the seed also gets deliberately timed faults, which half of all seeds do."""
    return Random(seed + 5_000_000_029).random() < 0.5


def _plain(spec: Hierarchy) -> Hierarchy:
    """Return the hierarchy without replicated resources, because this simulation does not cover replicas."""
    return replace(spec, resources=tuple(replace(resource, replicated=False) for resource in spec.resources))
