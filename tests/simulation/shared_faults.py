"""Simulations of application faults on some or all nodes, with the default resource timeouts.

The hosts and the network stay healthy, so that every interruption beyond the fault is the cluster's own. The
main simulation combines the same faults with all others, and checks a looser bound.

Invariants:
- (f1) Once the faults end, the service returns within a minute. After a fault that all nodes shared, so does
  every standby, within another minute. Otherwise a failed standby returns after `failure_timeout`.
- (f2) An application that responds with errors on every node is tried at most once on each node.
- (f3) The address of such an application is out of service only for the moment of a move.
"""

from random import Random

from agent.core.enums import Quorum, Switchback
from agent.core.ids import HierarchyId, NodeId, PathId, Tag
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from tests.simulated.violation import ViolationError
from tests.simulated.world import World
from tests.simulation.run import FAST_CHECKERS, format_notices, ineligible_nodes, is_healthy

SERVICE = HierarchyId("shop")
DATA, APP, ADDRESS = Tag("data"), Tag("app"), Tag("address")
MINUTE_MS, SAMPLE_MS = 60_000, 1_000
MUTANT_NAMES = (
    "stopped_resource_backs_off",
    "failure_outlasts_shared_fault",
    "futile_failover_is_repeated",
    "address_waits_for_health",
)


def random_cluster(random: Random) -> Cluster:
    """Generate two or three nodes with an application, its data and its address."""
    nodes = tuple(NodeId(f"n{i + 1}") for i in range(random.choice((2, 2, 3))))
    spec = Hierarchy(
        name=SERVICE,
        nodes=nodes,
        resources=(
            Resource(tag=DATA, kit="filesystem"),
            Resource(tag=APP, kit="systemd", depends_on=(DATA,), local_recovery=random.random() < 0.8),
            Resource(tag=ADDRESS, kit="ip", depends_on=(APP,), is_address=True),
        ),
        switchback=random.choice(tuple(Switchback)),
        failure_timeout_ms=random.choice((3, 10)) * MINUTE_MS,
    )
    return Cluster(
        name="simulated",
        nodes=nodes,
        paths=(CommPath(name=PathId("eni-0"), priority=1),),
        hierarchies=(spec,),
        heartbeat=Heartbeat(interval_ms=2_500, dead_after_ms=10_000),
        quorum=Quorum.MAJORITY,
        arbiter=len(nodes) == 2,
    )


def run_seed(seed: int, scale: int = 1) -> World:
    """Run one fault in a random cluster. The bounds are in real time, so `scale` is ignored."""
    random = Random(seed)
    world = World(random_cluster(random), checkers=FAST_CHECKERS)
    world.start()
    assert world.run_until(lambda: is_healthy(world, SERVICE), MINUTE_MS)
    world.run(random.randrange(MINUTE_MS))
    try:
        _run_fault(world, random)
    except ViolationError as error:
        error.add_note(format_notices(world))
        raise
    return world


def find_violation(seed: int, scale: int = 1) -> AssertionError | None:
    """Run a seed, and return the violation that it raises, or None."""
    try:
        run_seed(seed, scale)
    except AssertionError as error:
        return error
    return None


def _run_fault(world: World, random: Random) -> None:
    nodes, applications = world.cluster.nodes, world.kits.applications
    is_shared, responds = random.random() < 0.7, random.random() < 0.5
    affected = nodes if is_shared else random.sample(nodes, random.randint(1, len(nodes)))
    for node in affected:
        applications.fail(node, APP, responds=responds if is_shared else random.random() < 0.5)
    world.counts["fault application"] += 1
    moves_before, unreachable_samples = world.counts["takeovers"], 0
    for _ in range(random.randrange(3 * MINUTE_MS, 20 * MINUTE_MS) // SAMPLE_MS):
        world.run(SAMPLE_MS)
        unreachable_samples += not any(ADDRESS in host.working for host in world.machines.values())
    moves = world.counts["takeovers"] - moves_before
    if is_shared and responds and moves > len(nodes):
        raise ViolationError(f"(f2) a fault that all {len(nodes)} nodes share caused {moves} moves")
    if is_shared and responds and unreachable_samples > moves:
        raise ViolationError(f"(f3) the address was down for {unreachable_samples} s in {moves} moves")
    applications.heal()
    if not world.run_until(lambda: _is_reported_healthy(world), MINUTE_MS):
        raise ViolationError("(f1) the service has not returned a minute after the fault ended")
    bound_ms = MINUTE_MS if is_shared else world.cluster.hierarchy(SERVICE).failure_timeout_ms
    if not world.run_until(lambda: not ineligible_nodes(world, SERVICE), bound_ms):
        raise ViolationError(f"(f1) a standby has not returned: {ineligible_nodes(world, SERVICE)}")


def _is_reported_healthy(world: World) -> bool:
    owners = world.in_service(SERVICE)
    return is_healthy(world, SERVICE) and world.node(owners[0]).context.machines[SERVICE].all_active
