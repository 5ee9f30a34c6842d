"""Tests of unattended hierarchies, which a stopping agent leaves running with the consent of a majority.

Such a hierarchy needs no lease until the next agent on that node has obtained one.
"""

from dataclasses import replace

import pytest

from agent.core.authority.state import Stage
from agent.core.enums import Action, Fault, Fencing, OnAuthorityLost, Outcome
from agent.core.ids import FOREVER, HierarchyId
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from agent.core.policy.planned import shutdown
from tests.simulated.script import ScriptedResult
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    DELIVERY_MS,
    GRANT_MS,
    OWNER,
    SERVICE,
    VOTER,
    Scenario,
)
from tests.simulation.directed_self_fencing import OTHER, TWO_HIERARCHIES, one_hierarchy_gets_no_lease

NO_SCRIPT = ScriptedResult(Outcome.FAILED, detail="no such script", fault=Fault.MISSING)


def stop_all_then_start_owner(scene: Scenario | None = None) -> Scenario:
    scene = scene or Scenario(guarded=False)
    for node in (OWNER, CANDIDATE, VOTER):
        scene.stop(node)
        scene.run(GRANT_MS)
    scene.start(OWNER)
    return scene


def test_unattended_owner_has_no_self_fence_deadline_until_peers_return() -> None:
    scene = stop_all_then_start_owner()
    for _ in range(5):
        assert scene.node(OWNER).context.self_fence_deadline() == FOREVER
        scene.run(GRANT_MS)
    scene.start()
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == scene.in_service(SERVICE) == [OWNER]
    assert scene.machines[OWNER].self_fence_at is not None


def test_unattended_owner_can_stop_again_before_peers_return() -> None:
    scene = stop_all_then_start_owner()
    scene.run(2 * GRANT_MS)
    scene.stop(OWNER)
    assert scene.counts["goodbyes while services run"] == 2


def wait_for_campaign(scene: Scenario, name: HierarchyId) -> None:
    """Advance to the exact millisecond at which the owner starts to request votes for the hierarchy."""
    seat, ends = scene.node(OWNER).state.quorum.seats[name], scene.now + 8 * GRANT_MS
    while seat.claim is None or seat.claim.stage is not Stage.ASKING:
        assert scene.now < ends
        scene.run(1)


def test_full_disk_during_campaign_keeps_unattended_hierarchy_running() -> None:
    scene = stop_all_then_start_owner()
    scene.run(3 * GRANT_MS)
    scene.start()
    wait_for_campaign(scene, SERVICE)
    scene.machines[OWNER].disk_full = True
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.stop(OWNER)
    scene.start(OWNER)
    assert scene.node(OWNER).context.self_fence_deadline() == FOREVER, (
        "also by the older register that is on disk"
    )


def test_unanswered_campaign_does_not_delay_goodbye() -> None:
    scene = one_hierarchy_gets_no_lease(consent_saved=True)
    wait_for_campaign(scene, OTHER.name)
    scene.stop(OWNER)
    scene.run(4 * DELIVERY_MS)
    assert scene.counts["goodbyes while services run"] == 2


def test_unattended_consent_survives_crash_of_next_agent() -> None:
    scene = one_hierarchy_gets_no_lease(consent_saved=True)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == scene.in_service(OTHER.name) == [OWNER]


@pytest.mark.parametrize("crashes", [True, False])
def test_unattended_consent_ends_once_next_agent_has_lease(crashes: bool) -> None:
    scene = stop_all_then_start_owner()
    scene.start()
    scene.run(4 * GRANT_MS)
    for peer in (CANDIDATE, VOTER):
        scene.network.partition(OWNER, peer)
    scene.stop(OWNER)
    if crashes:
        scene.run(DELIVERY_MS)
        scene.crash(OWNER)
        scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]


@pytest.mark.parametrize("persist_ms", [1, 500])
def test_hierarchy_won_but_not_started_is_taken_over_after_agent_stop(persist_ms: int) -> None:
    everywhere = replace(CLUSTER.hierarchies[0], nodes=CLUSTER.nodes)
    scene = Scenario(
        cluster=replace(CLUSTER, witnesses=(), fencing=Fencing.REQUIRED, hierarchies=(everywhere,))
    )
    scene.script.fence_works = False
    scene.power_off(OWNER)
    scene.run(6 * GRANT_MS)
    assert scene.holders(SERVICE) == [CANDIDATE]
    scene.machines[CANDIDATE].persist_ms = persist_ms
    scene.stop(CANDIDATE)
    scene.run(GRANT_MS)
    assert scene.counts["goodbyes"] == 1
    scene.boot(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 20 * GRANT_MS)


def test_unattended_consent_ends_although_full_disk_keeps_old_register() -> None:
    scene = Scenario()
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.machines[OWNER].disk_full = True
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert scene.machines[OWNER].disk.registers[0].unattended
    scene.crash(OWNER)
    scene.start(OWNER)
    assert not scene.node(OWNER).context.is_lease_exempt(SERVICE)


def test_agent_with_full_disk_says_goodbye_after_switchover() -> None:
    scene = Scenario()
    scene.machines[OWNER].disk_full = True
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 10 * GRANT_MS)
    scene.stop(OWNER)
    scene.run(DELIVERY_MS)  # The new owner dismisses this voter.
    assert scene.counts["goodbyes"] == 1


def test_stopping_agent_with_unpersisted_release_is_not_fenced() -> None:
    scene = Scenario(cluster=replace(CLUSTER, fencing=Fencing.REQUIRED))
    scene.machines[OWNER].persist_ms = 20 * GRANT_MS
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(GRANT_MS)
    scene.stop(OWNER)
    scene.run(12 * GRANT_MS)
    assert scene.fence_attempts == scene.in_service(SERVICE) == []


def with_unstartable_hierarchy() -> Scenario:
    scene = Scenario()
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.RESTORE, NO_SCRIPT)
    scene.reload(replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, replace(OTHER, nodes=(OWNER,)))))
    scene.run(3 * GRANT_MS)
    assert scene.holders(OTHER.name) == [OWNER]
    return scene


def test_slow_remove_of_never_started_hierarchy_causes_no_reset() -> None:
    scene = with_unstartable_hierarchy()
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.REMOVE, ScriptedResult(takes_ms=GRANT_MS))
    stop_all_then_start_owner(scene).run(3 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_never_started_hierarchy_does_not_block_goodbye_with_full_disk() -> None:
    scene = with_unstartable_hierarchy()
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    scene.machines[OWNER].disk_full = True
    scene.stop(OWNER)
    scene.run(GRANT_MS // 2)
    assert scene.counts["goodbyes"] == 1


def test_never_started_hierarchy_causes_no_reset_if_peers_stop_before_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shutdown, "RELEASE_TIMEOUT_MS", 3 * GRANT_MS)  # As with the preset `fast`.
    scene = with_unstartable_hierarchy()
    scene.machines[OWNER].persist_ms = 500
    mark = shutdown.mark_unattended
    with monkeypatch.context() as patch:  # The second mark misses the first write, as after a late lease.
        patch.setattr(
            shutdown,
            "mark_unattended",
            lambda context, name, at: mark(context, name, at) if name == SERVICE else [],
        )
        scene.stop(OWNER)
    authority = scene.node(OWNER).context.authority
    scene.run(750)
    assert (authority.is_committed(SERVICE), authority.is_committed(OTHER.name)) == (True, False)
    for node in (CANDIDATE, VOTER):
        scene.stop(node)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_booting_standby_does_not_take_failed_hierarchy_from_stopped_agent() -> None:
    scene, (resource,) = Scenario(), CLUSTER.hierarchies[0].resources
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.power_off(CANDIDATE)
    scene.run(3 * GRANT_MS)
    scene.script.always(OWNER, resource.tag, Action.RESTORE, NO_SCRIPT)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
    scene.run(3 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert scene.node(OWNER).context.machines[SERVICE].is_down
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.boot(CANDIDATE)
    scene.run(12 * GRANT_MS)
    assert scene.holders(SERVICE) == []
    scene.script.always(OWNER, resource.tag, Action.RESTORE, ScriptedResult())
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_new_guardian_allows_full_stop_timeout_when_one_lease_is_lost() -> None:
    orderly = replace(TWO_HIERARCHIES, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=8 * GRANT_MS)
    scene = Scenario(cluster=orderly)
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.REMOVE, ScriptedResult(takes_ms=4 * GRANT_MS))
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.start(OWNER)
    scene.run(6 * GRANT_MS)
    for node in (CANDIDATE, VOTER):
        scene.edit(node, replace(orderly, hierarchies=CLUSTER.hierarchies))
    scene.run(10 * GRANT_MS)
    assert (scene.in_service(SERVICE), scene.in_service(OTHER.name)) == ([OWNER], [])


def test_first_agent_to_start_only_checks_resource_stopped_in_maintenance() -> None:
    scene, (resource,) = Scenario(), CLUSTER.hierarchies[0].resources
    scene.command(OWNER, Maintain(word=Maintenance(hierarchy=SERVICE, until_ms=10**9)))
    scene.run(GRANT_MS)
    scene.break_resource(OWNER, resource.tag)
    scene.run(GRANT_MS)
    since = scene.now
    stop_all_then_start_owner(scene).run(GRANT_MS // 2)
    scene.start()
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert {started.action for at, _, started in scene.actions if at > since} == {Action.CHECK}
