"""Nodes whose configurations stay apart: a service isn't replaced by another one that nobody asked for."""

from __future__ import annotations

from typing import Any

import pytest

from agent.core.enums import Quorum
from agent.core.events import PeerApart
from agent.core.ids import HierarchyId
from agent.core.messages import BringInService
from tests.core.reference import GROUPWARE, A, B, C, bring, groupware, running
from tests.simulated.world import World

VOTES = {"quorum": Quorum.MAJORITY, "nodes": (A, B, C), "witnesses": (C,)}


def apart(*unlike: HierarchyId, **settings: Any) -> World:
    """`db-01` runs it; `db-02` has another configuration, and would start these as something else."""
    world = running(groupware(nodes=(A, B)), **settings)
    machine = world.machines[B]
    assert machine.agent is not None
    world.step(machine, machine.agent, PeerApart(machine.clock(world.now), A, unlike))
    world.run(1_000)
    return world


@pytest.mark.parametrize("settings", [{}, VOTES])
def test_a_node_that_would_start_something_else_waits_for_an_operators_word(settings: dict[str, Any]) -> None:
    world = apart(GROUPWARE, **settings)
    request = world.command(A, bring(B))
    world.run(10_000)
    assert "its resources here differ from those on db-01" in world.answers[request].text
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []
    request = world.command(B, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    world.run(10_000)
    assert world.answers[request].accepted, world.answers[request].text
    assert world.in_service(GROUPWARE) == [B]


def test_other_differences_of_the_files_keep_no_service_down() -> None:
    world = apart()
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)


def test_an_owner_that_stops_does_not_hand_it_to_a_node_that_would_start_something_else() -> None:
    world = apart(GROUPWARE)
    world.shut_down(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=60_000)
