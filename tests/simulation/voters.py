"""Simulation of one seed in which membership changes are added to the usual random faults."""

from dataclasses import replace
from random import Random

from agent.core.model import Hierarchy
from agent.core.protocol_version import CURRENT_VERSION
from tests.simulated.arbiter import FIRST_ARBITER
from tests.simulated.world import World
from tests.simulation import faults as faults_of
from tests.simulation import options as options_of
from tests.simulation.adversarial_voter_changes import AdversarialVoterChanges
from tests.simulation.faults import FaultInjector
from tests.simulation.run import create_world, run_to_end
from tests.simulation.voter_changes import VoterChanges

KINDS = ("replace", "replace", "replace", "add", "remove", "arbiter")
KINDS_WITH_ARBITER_MIGRATION = (*KINDS, *["another arbiter"] * 4)  # The kinds of change for every fifth seed.
ADVERSARIAL_EXTRA_TIME = (
    30  # In units of `dead_after`: how long adversarial changes continue after the last random fault.
)
ADVERSARIAL_STOP_TIMEOUT = (
    4  # In units of `dead_after`: the `stop_timeout` of clusters with adversarial changes.
)


class MembershipFaultInjector(FaultInjector):
    """A fault injector that also schedules one to five membership changes."""

    def __init__(self, world: World, seed: int, until: int) -> None:
        super().__init__(world)
        random = Random(seed + 4_000_000_007)
        kinds = KINDS_WITH_ARBITER_MIGRATION if seed % 5 == 3 else KINDS
        self._changes = (
            AdversarialVoterChanges(world, random, kinds)
            if _is_adversarial(seed)
            else VoterChanges(world, random)
        )
        for _ in range(random.randint(1, 5)):
            world.at(random.randrange(until), self._changes.change, random.choice(kinds))

    def heal(self) -> None:
        """Complete or abandon the membership change in progress, and then remove all faults."""
        self._changes.settle()
        super().heal()

    def restore_config_files(self) -> None:
        """Leave the configuration files unchanged, because each agent activates the newest voter list by
        itself.
        """


def run_seed(seed: int, scale: int = 0) -> World:
    """Run one seed with membership changes to its end. Raise `ViolationError` if an invariant is violated."""
    options = options_of.generate(seed, scale=scale)
    specs = tuple(map(_without_replication, options.cluster.hierarchies))
    options = replace(
        options,
        cluster=replace(options.cluster, voters_mark="0", arbiters=(FIRST_ARBITER,), hierarchies=specs),
        setting=replace(options.setting, clusters={}),
        mirrored=False,
        protocol_versions=(CURRENT_VERSION,),
    )
    schedule = faults_of.generate(options)
    if _is_adversarial(seed):
        schedule.append(replace(schedule[-1], at=schedule[-1].at + ADVERSARIAL_EXTRA_TIME * options.grant_ms))
        if options.cluster.stop_within_ms:
            slow = replace(options.cluster, stop_within_ms=ADVERSARIAL_STOP_TIMEOUT * options.grant_ms)
            options = replace(options, cluster=slow)
    with options_of.scaled(options.scale):
        world = create_world(options)
        return run_to_end(world, MembershipFaultInjector(world, seed, schedule[-1].at), options, schedule)


def _is_adversarial(seed: int) -> bool:
    """Return whether the seed also gets deliberately timed faults, which half of all seeds do."""
    return Random(seed + 5_000_000_029).random() < 0.5


def _without_replication(spec: Hierarchy) -> Hierarchy:
    """Return the hierarchy without replicated resources, because this simulation does not cover replicas."""
    return replace(spec, resources=tuple(replace(resource, replicated=False) for resource in spec.resources))
