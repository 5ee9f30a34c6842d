"""Tests that the majority takes over from a node that can send but not receive, while the fault lasts."""

from dataclasses import replace

import pytest

from agent.core.enums import OnAuthorityLost
from agent.core.messages import BringInService
from agent.core.model import Cluster
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    GRANT_MS,
    OWNER,
    SERVICE,
    VOTER,
    WITH_ARBITER,
    WITH_EXTENDED_LEASE,
    Scenario,
)
from tests.simulation.directed_one_way import await_takeover, owner_only_sends
from tests.simulation.run import block_inbound, is_healthy

CLUSTERS = pytest.mark.parametrize("cluster", [CLUSTER, WITH_ARBITER], ids=["witness", "arbiter"])


@CLUSTERS
@pytest.mark.parametrize("reaction", list(OnAuthorityLost))
def test_majority_takes_over_and_former_owner_rejoins(cluster: Cluster, reaction: OnAuthorityLost) -> None:
    scene = owner_only_sends(replace(cluster, on_authority_lost=reaction, stop_within_ms=GRANT_MS))
    assert scene.machines[OWNER].agent is not None
    scene.network.heal()
    scene.arbiter.heal()
    assert scene.run_until(lambda: is_healthy(scene, SERVICE), 20 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]


@CLUSTERS
def test_rebooted_owner_does_not_bind_restarted_voters(cluster: Cluster) -> None:
    scene = Scenario(cluster=cluster)
    block_inbound(scene, OWNER)
    for node in cluster.nodes:
        scene.power_off(node)
        scene.boot(node)
    await_takeover(scene, CANDIDATE, 10 * GRANT_MS)
    assert scene.machines[OWNER].agent is not None


def test_candidate_that_stops_receiving_does_not_bind_its_voter() -> None:
    scene = Scenario()
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    voter = scene.node(VOTER).state.quorum.seats[SERVICE].voter
    for _ in range(GRANT_MS):
        if voter.vote.candidate != CANDIDATE:
            scene.run(1)
    assert voter.vote.candidate == CANDIDATE
    block_inbound(scene, CANDIDATE)
    await_takeover(scene, OWNER, 10 * GRANT_MS)


def test_owner_that_still_reaches_arbiter_keeps_running_and_regains_grant() -> None:
    scene = Scenario(cluster=WITH_EXTENDED_LEASE)
    boots = scene.machines[OWNER].boots
    scene.network.cut_one_way(CANDIDATE, OWNER)
    scene.run(10 * GRANT_MS)
    assert scene.node(CANDIDATE).state.quorum.seats[SERVICE].voter.is_suspended
    scene.network.heal()
    scene.run(5 * GRANT_MS)
    scene.arbiter.away = True
    scene.run(5 * GRANT_MS)
    assert (scene.in_service(SERVICE), scene.machines[OWNER].boots) == ([OWNER], boots)
