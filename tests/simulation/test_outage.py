"""Tests that a ten-minute AWS outage causes no recovery, failover or fencing while the peers are healthy.

The real cores run in virtual time. A kit reports UNKNOWN if its API or IMDS does not respond, which
`tests/aws_faults` verifies for every kit. In these tests, every check returns UNKNOWN, or the arbiter's store
is unavailable, or both.
"""

import pytest

from agent.core.enums import Action
from tests.simulated.script import UNANSWERED
from tests.simulated.world import World
from tests.simulation import zone_faults
from tests.simulation.healthy import CONSERVATIVE, all_healthy, healthy_world
from tests.simulation.run import RECOVERY_TIMEOUT

OUTAGE_MS = 600_000
OUTAGES = {  # For each outage: whether the kits' APIs and IMDS are down, and whether the arbiter's store is.
    "EC2 or IMDS": (True, False),
    "DynamoDB or S3": (False, True),
    "all of AWS": (True, True),
}


@pytest.mark.parametrize("away", OUTAGES)
@pytest.mark.parametrize("seed", [2, 5])  # Two nodes with required fencing, and three nodes without.
def test_aws_outage_causes_no_failover_or_fencing(seed: int, away: str) -> None:
    world = healthy_world(seed, CONSERVATIVE)
    owners = {each.name: world.in_service(each.name) for each in world.cluster.hierarchies}
    no_api, world.arbiter.away = OUTAGES[away]
    if no_api:
        _make_kits_unresponsive(world)
    began, fences = len(world.actions), (list(world.fence_attempts), list(world.fenced))
    world.run(OUTAGE_MS)
    assert len(world.actions) - began > 20
    assert {each.name: world.in_service(each.name) for each in world.cluster.hierarchies} == owners
    world.script.clear()
    world.arbiter.away = False
    world.run(10 * world.grant_ms)
    assert {start.action for _, _, start in world.actions[began:]} == {Action.CHECK}
    assert (world.fence_attempts, world.fenced) == fences
    assert all_healthy(world)


def _make_kits_unresponsive(world: World) -> None:
    for node in world.cluster.nodes:
        for resource in (each for spec in world.cluster.hierarchies for each in spec.resources):
            for action in (Action.CHECK, Action.RESTORE, Action.RECOVER):
                world.script.always(node, resource.tag, action, UNANSWERED)


def test_failed_check_triggers_recovery_without_outage() -> None:
    """This is the control case, which shows that the outage test is able to detect a reaction."""
    world = healthy_world(0)
    began, hierarchy = len(world.actions), world.cluster.hierarchies[0]
    world.break_resource(world.in_service(hierarchy.name)[0], hierarchy.resources[0].tag)
    world.run(RECOVERY_TIMEOUT * world.grant_ms)
    assert [start.action for _, _, start in world.actions[began:]].count(Action.RECOVER) == 1


@pytest.mark.parametrize("is_tolerated", [True, False])
def test_owner_survives_loss_of_standby_zone_only_within_tolerated_outage(is_tolerated: bool) -> None:
    world = healthy_world(2, CONSERVATIVE)
    (owner,) = world.in_service(world.cluster.hierarchies[0].name)
    (standby,) = set(world.cluster.nodes) - {owner}
    outage_ms = zone_faults.tolerated_outage_ms(world) if is_tolerated else world.cluster.runs_ms
    assert outage_ms > 0
    zone_faults.disturb(world, 0, outage_ms, 0)
    world.power_off(standby)
    world.run(2 * world.grant_ms)
    assert world.machines[owner].powered is is_tolerated
