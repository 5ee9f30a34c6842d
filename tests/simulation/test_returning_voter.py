"""Tests that a voter which was away during a switchover grants a lease to the new owner when it returns."""

from dataclasses import replace

import pytest

from agent.core.enums import Action
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.model import Hierarchy, Resource
from tests.simulated.script import ScriptedResult
from tests.simulation.directed import CANDIDATE, CLUSTER, GRANT_MS, OWNER, SERVICE, VOTER, Scenario


def restart(scene: Scenario, node: NodeId, how: str) -> None:
    getattr(scene, how)(node)
    scene.run(GRANT_MS // 2)
    scene.boot(node)
    scene.start(node)
    scene.run(8 * GRANT_MS)


def survives_loss_of_former_owner(scene: Scenario) -> bool:
    """Power off the former owner, and return whether the hierarchy keeps running on the other two voters'
    lease.
    """
    assert scene.in_service(SERVICE) == [CANDIDATE]
    scene.power_off(OWNER)
    scene.run(8 * GRANT_MS)
    return not scene.fenced and scene.in_service(SERVICE) == [CANDIDATE]


@pytest.mark.parametrize("how", ["stop", "crash", "power_off"])
def test_returning_voter_grants_new_owner_after_former_owner_restarts(how: str) -> None:
    scene = Scenario()
    scene.power_off(VOTER)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    if how == "crash":  # The new owner needs this vote, so the agent restarts before its grant expires.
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
    assert survives_loss_of_former_owner(scene)


def test_returning_voter_grants_new_owner_while_former_owner_probes_slowly() -> None:
    scene = Scenario()
    scene.power_off(VOTER)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    for action in (Action.CHECK, Action.REMOVE):
        scene.script.always(OWNER, Tag("h0-low"), action, ScriptedResult(takes_ms=20 * GRANT_MS))
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.boot(VOTER)
    scene.run(4 * GRANT_MS)
    assert survives_loss_of_former_owner(scene)


def test_readded_hierarchy_starts_after_former_owner_lost_its_disk() -> None:
    resources = (Resource(tag=Tag("h1-low"), kit="generic"),)
    other = Hierarchy(name=HierarchyId("h1"), resources=resources, nodes=(CANDIDATE, OWNER))
    both = replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, other))
    scene = Scenario(cluster=both)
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
