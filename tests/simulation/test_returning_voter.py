"""A voter that was away while its owner gave the service to another one grants the new owner."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.enums import Action
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.model import Hierarchy, Resource
from tests.simulated.script import Turn
from tests.simulation.directed import CANDIDATE, CLUSTER, GRANT_MS, OWNER, SERVICE, VOTER, Scene


def restart(scene: Scene, node: NodeId, how: str) -> None:
    getattr(scene, how)(node)
    scene.run(GRANT_MS // 2)
    scene.boot(node)
    scene.start(node)
    scene.run(8 * GRANT_MS)


def survives_its_former_owner(scene: Scene) -> bool:
    """Two of three voters live."""
    assert scene.in_service(SERVICE) == [CANDIDATE]
    scene.power_off(OWNER)
    scene.run(8 * GRANT_MS)
    return not scene.fenced and scene.in_service(SERVICE) == [CANDIDATE]


@pytest.mark.parametrize("how", ["stop", "crash", "power_off"])
def test_though_the_former_owners_agent_has_restarted_since(how: str) -> None:
    scene = Scene()
    scene.power_off(VOTER)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    if how == "crash":  # its vote is needed: it is back before the grant ends
        scene.crash(OWNER)
        scene.start(OWNER)
    else:
        scene.command(CANDIDATE, TakeOutOfService(hierarchy=SERVICE))
        scene.run(GRANT_MS)
        restart(scene, OWNER, how)
        scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(8 * GRANT_MS)
    scene.boot(VOTER)
    scene.run(8 * GRANT_MS)
    assert survives_its_former_owner(scene)


def test_though_the_former_owners_first_checks_take_long() -> None:
    scene = Scene()
    scene.power_off(VOTER)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    for action in (Action.CHECK, Action.REMOVE):
        scene.script.always(OWNER, Tag("h0-low"), action, Turn(takes_ms=20 * GRANT_MS))
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.boot(VOTER)
    scene.run(4 * GRANT_MS)
    assert survives_its_former_owner(scene)


def test_though_the_former_owner_has_lost_its_disk_while_the_hierarchy_wasnt_configured() -> None:
    resources = (Resource(tag=Tag("h1-low"), kit="generic"),)
    other = Hierarchy(name=HierarchyId("h1"), resources=resources, nodes=(CANDIDATE, OWNER))
    both = replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, other))
    scene = Scene(cluster=both)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(2 * GRANT_MS)
    scene.reload(replace(both, hierarchies=(other,)))
    scene.run(2 * GRANT_MS)
    scene.machines[OWNER].id = "new"
    restart(scene, OWNER, "lose_disk")
    scene.reload(both)
    scene.run(8 * GRANT_MS)
    scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(8 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]
