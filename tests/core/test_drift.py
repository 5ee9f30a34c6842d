"""Tests that a node does not automatically take over a hierarchy that it defines differently from the
owner.
"""

from typing import Any

import pytest

from agent.core.enums import Quorum
from agent.core.events import PeerConfigDiverged
from agent.core.ids import HierarchyId
from agent.core.messages import BringInService
from tests.core.reference import GROUPWARE, A, B, C, bring_in_service, groupware, running
from tests.simulated.world import World

VOTES = {"quorum": Quorum.MAJORITY, "nodes": (A, B, C), "witnesses": (C,)}


def running_with_drift(*diverged: HierarchyId, **settings: Any) -> World:
    """Return a cluster in service on db-01, in which db-02 has drifted and defines these hierarchies
    differently.
    """
    world = running(groupware(nodes=(A, B)), **settings)
    machine = world.machines[B]
    assert machine.agent is not None
    world.step(machine, machine.agent, PeerConfigDiverged(machine.clock(world.now), A, diverged))
    world.run(1_000)
    return world


@pytest.mark.parametrize("settings", [{}, VOTES])
def test_diverged_node_takes_over_only_with_owner_is_off(settings: dict[str, Any]) -> None:
    world = running_with_drift(GROUPWARE, **settings)
    request = world.command(A, bring_in_service(B))
    world.run(10_000)
    assert "the resources of groupware are configured differently on db-01" in world.answers[request].text
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []
    request = world.command(B, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    world.run(10_000)
    assert world.answers[request].accepted, world.answers[request].text
    assert world.in_service(GROUPWARE) == [B]


def test_unrelated_drift_does_not_block_failover() -> None:
    world = running_with_drift()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_shutdown_does_not_switch_over_to_diverged_node() -> None:
    world = running_with_drift(GROUPWARE)
    world.shut_down(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
