"""Tests that a hierarchy with a `track` resource runs only on a node that passes the tracked check."""

import random

import pytest

from agent.core.effects import Kind
from agent.core.enums import Health
from agent.core.events import Tracked
from agent.core.ids import Instant, NodeId
from agent.core.messages import Maintain, Maintenance
from agent.core.model import Resource, TrackResult
from tests.core.host import DB, DISK, ME, Host, with_resources
from tests.core.reference import FS, GROUPWARE, A, B, C, cluster, groupware, with_resource
from tests.simulated.world import World

OK, FAILED, UNKNOWN = Health.OK, Health.FAILED, Health.UNKNOWN
MOVE_MS, LONG_MS = 1_500, 20_000


def report(world: World, node: NodeId, health: Health) -> None:
    machine = world.machines[node]
    assert machine.agent is not None
    result = TrackResult(health, "" if health is OK else "the status is 503")
    world.step(machine, machine.agent, Tracked(machine.clock(world.now), FS, result))


def tracking(results: dict[NodeId, Health | None]) -> World:
    """Return a started cluster in which the nodes' tracked checks have the given results."""
    nodes = tuple(results)
    world = World(cluster(with_resource(groupware(nodes=nodes), FS, tracked=True), nodes=nodes))
    world.start()
    world.run(100)
    for node, health in results.items():
        if health is not None:
            report(world, node, health)
    world.run(LONG_MS)
    return world


def alarms(world: World, kind: Kind) -> list[str]:
    return [notice.text for _, _, notice in world.notices if notice.kind is kind]


@pytest.mark.parametrize("preferred", [FAILED, UNKNOWN, None])
def test_hierarchy_starts_only_on_node_that_passes(preferred: Health | None) -> None:
    assert tracking({A: preferred, B: OK}).in_service(GROUPWARE) == [B]
    assert tracking({A: preferred, B: FAILED}).in_service(GROUPWARE) == []


def test_failing_owner_hands_over_promptly_any_number_of_times() -> None:
    world = tracking({A: OK, B: FAILED})
    for old, new in [(A, B), (B, A)] * 2:
        report(world, new, OK)
        world.run(500)
        report(world, old, FAILED)
        world.run(MOVE_MS)
        assert world.in_service(GROUPWARE) == [new]
    assert alarms(world, Kind.FAILOVER_BEGUN)[0] == f"Failing over to db-02. Cause: {FS}: the status is 503"


@pytest.mark.parametrize("next_owner", [A, B])
def test_hierarchy_stops_while_no_node_passes_and_returns_by_itself(next_owner: NodeId) -> None:
    world = tracking({A: OK, B: FAILED})
    report(world, A, FAILED)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == []
    assert len(alarms(world, Kind.NOWHERE_TO_GO)) == 1
    report(world, next_owner, OK)
    world.run(MOVE_MS)
    assert world.in_service(GROUPWARE) == [next_owner]


def test_unknown_result_moves_nothing() -> None:
    world = tracking({A: OK, B: OK})
    report(world, A, UNKNOWN)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [A]


def test_maintenance_delays_handover_until_it_ends() -> None:
    world = tracking({A: OK, B: OK})
    world.command(A, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=world.now + 2 * LONG_MS)))
    report(world, A, FAILED)
    world.run(3 * LONG_MS)
    assert world.in_service(GROUPWARE) == [A]
    world.command(A, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=0)))
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [B]


@pytest.mark.parametrize("seed", range(10))
def test_hierarchy_settles_on_passing_node_after_random_results(seed: int) -> None:
    rng, world = random.Random(seed), tracking({A: OK, B: OK, C: OK})
    for _ in range(40):
        report(world, rng.choice([A, B, C]), rng.choice([OK, FAILED, UNKNOWN]))
        world.run(rng.choice([1, 10, 50, 400]))
    winner = rng.choice([A, B, C])
    for node in (A, B, C):
        report(world, node, OK if node == winner else FAILED)
    world.run(LONG_MS)
    assert world.in_service(GROUPWARE) == [winner]


def test_clone_of_owner_with_failing_check_releases_nothing() -> None:
    owner = Host(with_resources(Resource(tag=DISK, kit="k", tracked=True)))
    owner.handle_event(Tracked(Instant(owner.now), DISK, TrackResult(OK, "")))
    owner.advance_time(LONG_MS)
    assert owner.runs
    clone = Host(owner.cluster, disk=owner.disk, starts=False)
    clone.start_agent(same_boot=True, addressed=False)
    clone.handle_event(Tracked(Instant(clone.now), DISK, TrackResult(FAILED, "the status is 503")))
    clone.advance_time(LONG_MS)
    assert clone.node.context.authority.register(DB).owner == ME
    assert Kind.NOWHERE_TO_GO not in {notice.kind for notice in clone.notices}
