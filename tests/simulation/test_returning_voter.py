"""A voter that was away while its owner gave the service to another one grants the new owner."""

from __future__ import annotations

import pytest

from agent.core.ids import NodeId
from agent.core.messages import BringInService, TakeOutOfService
from tests.simulation.directed import CANDIDATE, GRANT_MS, OWNER, SERVICE, VOTER, Scene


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
