"""Tests that an `--owner-is-off` confirmation does not apply to a term that the host wins afterwards."""

from dataclasses import replace

import pytest

from agent.core.ids import FOREVER, NodeId
from agent.core.messages import BringInService
from tests.simulation.directed import CANDIDATE, GRANT_MS, OWNER, SERVICE, Scenario
from tests.simulation.directed_voters import EXTRA_WITNESSES, FIVE_VOTERS, MembershipScenario


def cut_off(scene: Scenario, node: NodeId) -> None:
    for other in scene.cluster.nodes:
        if other != node:
            scene.network.partition(node, other)


@pytest.mark.parametrize("asked_before_ms", [None, 0, GRANT_MS])
def test_stale_confirmation_does_not_allow_takeover_of_unattended_hierarchy(
    asked_before_ms: int | None,
) -> None:
    scene = Scenario()
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.power_off(OWNER)
    cut_off(scene, CANDIDATE)
    scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, owner_is_off=OWNER))
    scene.run(10 * GRANT_MS)
    scene.boot(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 20 * GRANT_MS)
    scene.stop(OWNER)
    scene.run(2 * GRANT_MS)
    if asked_before_ms is not None:  # The candidate does not know yet that the owner has returned.
        scene.command(CANDIDATE, BringInService(hierarchy=SERVICE))
        scene.run(asked_before_ms)
    scene.network.heal()
    scene.run(4 * GRANT_MS)
    answer = scene.answers[scene.command(CANDIDATE, BringInService(hierarchy=SERVICE))]
    assert f"--owner-is-off {OWNER}" in answer.text
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_stale_confirmation_does_not_allow_replacing_owner_host() -> None:
    scene, witness = MembershipScenario(FIVE_VOTERS), EXTRA_WITNESSES[0]
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.power_off(OWNER)
    after = replace(scene.cluster, replaced=(OWNER,), voters_mark="1")
    authority = scene.node(witness).context.authority
    cut_off(scene, witness)
    scene.run(2 * GRANT_MS)
    scene.command(witness, BringInService(hierarchy=SERVICE, owner_is_off=OWNER))
    scene.boot(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 20 * GRANT_MS)
    scene.run(8 * GRANT_MS)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [OWNER], 20 * GRANT_MS)
    scene.stop(OWNER)
    scene.run(2 * GRANT_MS)
    scene.network.heal()
    scene.run(4 * GRANT_MS)
    assert f"{SERVICE} is owned by {OWNER}" in authority.membership_change_rejection(after, FOREVER)
