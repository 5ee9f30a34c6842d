"""Random clusters with at least two standbys, whose readiness flaps on every node.

Invariants, for the loss of an owner without other faults:
- (y1) The standbys agree on the order: only one campaigns, and it does so as soon as the votes are free.
- (y2) That standby has the best readiness.

The usual checks then show that flapping readiness affects neither safety nor liveness under random faults.
"""

from dataclasses import replace
from itertools import count
from random import Random

from agent.core.effects import Kind
from agent.core.enums import Fencing, ReadinessState, Switchback
from agent.core.events import ReadinessChecked
from agent.core.ids import NodeId
from agent.core.policy.moves.move_rules import Cause
from agent.core.policy.ownership import readiness
from tests.simulated.violation import ViolationError
from tests.simulated.world import World
from tests.simulation import faults, options, run
from tests.simulation.mutations import Patch, mutant
from tests.simulation.options import Options

STATES = tuple(ReadinessState)  # The best comes first.
MUTANT_NAMES = ("readiness_changes_during_takeover", "takeover_ignores_readiness")


@mutant
def readiness_changes_during_takeover() -> list[Patch]:
    """Let a standby change its place in the order while the owner is silent."""
    return [(readiness, "is_frozen", lambda context, name, at: False)]


@mutant
def takeover_ignores_readiness() -> list[Patch]:
    """Replace a lost owner in the order of priority."""
    return [(readiness, "takeover_cause", lambda context, name: Cause.PLACEMENT)]


def generate(seed: int, scale: int) -> Options:
    """Generate the options of a seed, with at least three nodes that can run the hierarchies."""
    drawn = (options.generate(number, scale=scale) for number in count(101 * seed))
    return next(chosen for chosen in drawn if len(chosen.cluster.hierarchies[0].nodes) > 2)


def run_seed(seed: int, scale: int) -> World:
    """Check a takeover in the seed's cluster, and then run the cluster through random faults."""
    drawn = generate(seed, scale)
    with options.scaled(drawn.scale):
        _check_takeover(drawn)
        world = run.create_world(drawn)
        _flap(world, Random(seed), 2 * world.grant_ms)
        return run.run_to_end(world, faults.FaultInjector(world), drawn, faults.generate(drawn))


def find_violation(seed: int, scale: int) -> AssertionError | None:
    """Run a seed, and return the violation that it raises, or None."""
    try:
        run_seed(seed, scale)
    except AssertionError as error:
        return error
    return None


def report(world: World, node: NodeId, state: ReadinessState) -> None:
    """Give a node's core the same result for every hierarchy, unless its agent is down or paused."""
    machine = world.machines[node]
    if (agent := machine.agent) is not None and world.resumes_at(machine, agent) <= world.now:
        results = tuple((name, state) for name in agent.node.context.machines)
        world.step(machine, agent, ReadinessChecked(machine.clock(world.now), results))


def _flap(world: World, random: Random, max_interval_ms: int) -> None:
    world.at(world.now + random.randint(1, max_interval_ms), _flap, world, random, max_interval_ms)
    world.counts["readiness results"] += 1
    report(world, random.choice(list(world.machines)), random.choice(STATES))


def _check_takeover(drawn: Options) -> None:
    spec = replace(drawn.cluster.hierarchies[0], switchback=Switchback.INTELLIGENT, confirm=None)
    spec = replace(spec, resources=tuple(replace(resource, replicated=False) for resource in spec.resources))
    cluster = replace(drawn.cluster, hierarchies=(spec,), fencing=Fencing.NONE)
    world = World(cluster, replace(drawn.setting, clusters={}), checkers=run.FAST_CHECKERS)
    world.start()
    assert world.run_until(lambda: bool(world.in_service(spec.name)), run.RECOVERY_TIMEOUT * world.grant_ms)
    world.run(run.STABLE_TIME * world.grant_ms)
    for node in spec.nodes:
        report(world, node, ReadinessState.READY)
    _flap(world, Random(drawn.seed), world.grant_ms // 20)
    (lost,), first_notice = world.in_service(spec.name), len(world.raw_notices)
    world.power_off(lost)
    world.run(world.grant_ms * 2 // 3)
    states = {
        node: world.node(node).state.hierarchies[spec.name].readiness for node in spec.nodes if node != lost
    }
    # A node that waited for another one's turn would need most of a further `dead_after`.
    world.run(cluster.runs_ms)
    sought = [
        node for _, node, notice in world.raw_notices[first_notice:] if notice.kind is Kind.OWNERSHIP_SOUGHT
    ]
    if len(set(sought)) != 1:
        raise ViolationError(f"(y1) after the loss of {lost}, these nodes have campaigned: {sought}")
    if sought[0] != min(states, key=lambda node: STATES.index(states[node])):
        raise ViolationError(f"(y2) {sought[0]} has campaigned, although the readiness is {states}")
