"""Tests that a ten-minute AWS outage causes no recovery, failover or fencing while the peers are healthy.

The real cores run in virtual time. A kit reports UNKNOWN if its API or IMDS does not respond, which
`tests/aws_faults` verifies for every kit. In these tests, every check returns UNKNOWN, or the arbiter's store
is unavailable, or both.
"""

from __future__ import annotations

import pytest

from agent.core.enums import Action
from tests.simulated.script import UNANSWERED
from tests.simulated.world import World
from tests.simulation.healthy import CONSERVATIVE, all_well, in_service
from tests.simulation.run import HEALED_WITHIN

OUTAGE_MS = 600_000
AWAY = {  # For each outage: whether the kits' APIs and IMDS are down, and whether the arbiter's store is.
    "EC2 or IMDS": (True, False),
    "DynamoDB or S3": (False, True),
    "all of AWS": (True, True),
}


@pytest.mark.parametrize("away", AWAY)
@pytest.mark.parametrize("seed", [2, 5])  # Two nodes with required fencing, and three nodes without.
def test_aws_outage_causes_no_failover_or_fencing(seed: int, away: str) -> None:
    world = in_service(seed, CONSERVATIVE)
    owners = {each.name: world.in_service(each.name) for each in world.cluster.hierarchies}
    no_api, world.arbiter.away = AWAY[away]
    if no_api:
        _unanswer(world)
    began, fences = len(world.actions), (list(world.shots), list(world.fenced))
    world.run(OUTAGE_MS)
    assert len(world.actions) - began > 20
    assert {each.name: world.in_service(each.name) for each in world.cluster.hierarchies} == owners
    world.script.well()
    world.arbiter.away = False
    world.run(10 * world.grant_ms)
    assert {start.action for _, _, start in world.actions[began:]} == {Action.CHECK}
    assert (world.shots, world.fenced) == fences
    assert all_well(world)


def _unanswer(world: World) -> None:
    for node in world.cluster.nodes:
        for resource in (each for spec in world.cluster.hierarchies for each in spec.resources):
            for action in (Action.CHECK, Action.RESTORE, Action.RECOVER):
                world.script.always(node, resource.tag, action, UNANSWERED)


def test_failed_check_triggers_recovery_without_outage() -> None:
    """This is the control case, which shows that the outage test is able to detect a reaction."""
    world = in_service(0)
    began, hierarchy = len(world.actions), world.cluster.hierarchies[0]
    world.breaks(world.in_service(hierarchy.name)[0], hierarchy.resources[0].tag)
    world.run(HEALED_WITHIN * world.grant_ms)
    assert [start.action for _, _, start in world.actions[began:]].count(Action.RECOVER) == 1
