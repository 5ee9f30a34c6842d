"""Random clusters whose hierarchies wait for and avoid each other, and the checks of these relations.

Invariants:
- (w1) A hierarchy starts only if, as far as its owner can know, the hierarchies that it waits for run.
- (w2) A host that shuts down stops a healthy hierarchy after its local dependents, unless the wait times out.
- (w3) Without other faults, a first start or a failover chooses a node with the fewest hierarchies to avoid.

The usual liveness checks show that the relations keep nothing down whose prerequisites are in service.
"""

from dataclasses import replace
from random import Random

from agent.core.enums import Fencing, Switchback
from agent.core.ids import HierarchyId
from tests.simulated.relation_order import RelationChecker
from tests.simulated.violation import ViolationError
from tests.simulated.world import World
from tests.simulation import faults, options, run
from tests.simulation.options import Options

CHECKERS = (*run.FAST_CHECKERS, RelationChecker)


def generate(seed: int, scale: int) -> Options:
    """Generate the options of a seed, with three hierarchies and random relations between them."""
    drawn, random = options.generate(seed, scale=scale), Random(seed + 5_000_000_029)
    cluster = drawn.cluster
    specs = [
        options.random_hierarchy(f"h{index}", cluster.nodes, cluster.witnesses, drawn.grant_ms, random)
        for index in range(3)
    ]
    specs = [
        replace(
            spec,
            waits_for=tuple(other.name for other in specs[:index] if random.random() < 0.6),
            avoid=tuple(other.name for other in specs[:index] if random.random() < 0.5),
        )
        for index, spec in enumerate(specs)
    ]
    random.shuffle(specs)  # The order in the file must not matter.
    return replace(
        drawn,
        cluster=replace(cluster, hierarchies=tuple(specs)),
        setting=replace(drawn.setting, clusters={}),
        mirrored=False,
        protocol_versions=drawn.protocol_versions[-1:],  # Older agents cannot read the keys.
        always_passing=frozenset(),
    )


def run_seed(seed: int, scale: int) -> World:
    """Check the placements of a seed's cluster, and then run it through random faults and host shutdowns."""
    drawn = generate(seed, scale)
    check_placements(drawn)
    schedule = [
        replace(fault, kind="shut_down") if fault.kind in {"stop", "sleep"} else fault
        for fault in faults.generate(drawn)
    ]
    return run.simulate(drawn, schedule, CHECKERS)


def find_violation(seed: int, scale: int) -> AssertionError | None:
    """Run a seed, and return the violation that it raises, or None."""
    try:
        run_seed(seed, scale)
    except AssertionError as error:
        return error
    return None


def check_placements(drawn: Options) -> None:
    """Start the cluster without faults, fail one host, and check where each hierarchy is placed."""
    specs = tuple(
        replace(spec, switchback=Switchback.INTELLIGENT, confirm=None) for spec in drawn.cluster.hierarchies
    )
    cluster = replace(drawn.cluster, hierarchies=specs, fencing=Fencing.NONE)
    with options.scaled(drawn.scale):
        world = World(cluster, drawn.setting, checkers=CHECKERS)
        world.start()
        _check_placed(world, [spec.name for spec in specs])
        world.run(run.STABLE_TIME * world.grant_ms)
        (lost,) = world.in_service(specs[0].name)
        moving = [spec.name for spec in specs if world.in_service(spec.name) == [lost]]
        world.power_off(lost)
        _check_placed(world, moving)


def _check_placed(world: World, names: list[HierarchyId]) -> None:
    if not world.run_until(lambda: all(map(world.in_service, names)), run.RECOVERY_TIMEOUT * world.grant_ms):
        raise ViolationError(f"(5) {names} are not all in service: {run.describe_registers(world)}")
    for spec in map(world.cluster.hierarchy, names):
        occupied = [node for other in spec.avoid for node in world.in_service(other)]
        fewest = min(occupied.count(node) for node in spec.nodes if world.machines[node].powered)
        (node,) = world.in_service(spec.name)
        if occupied.count(node) > fewest:
            raise ViolationError(f"(w3) {spec.name} was placed on {node}, beside one of {spec.avoid}")
