"""What an agent leaves running by a majority's consent needs no grants, until its next life has some."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.authority.state import Stage
from agent.core.enums import Action, Fault, Fencing, OnAuthorityLost, Outcome
from agent.core.ids import FOREVER, HierarchyId
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from agent.core.policy import shutdown
from tests.simulated.script import Turn
from tests.simulation.directed import CANDIDATE, CLUSTER, GRANT_MS, OWNER, SERVICE, SOON_MS, VOTER, Scene
from tests.simulation.directed_lifeline import OTHER, TWO, one_of_two_is_never_granted_again

NO_SCRIPT = Turn(Outcome.FAILED, detail="no such script", fault=Fault.MISSING)


def the_owners_agent_starts_first(scene: Scene | None = None) -> Scene:
    scene = scene or Scene(guarded=False)
    for node in (OWNER, CANDIDATE, VOTER):
        scene.stop(node)
        scene.run(GRANT_MS)
    scene.start(OWNER)
    return scene


def test_its_watchdog_is_fed_for_as_long_as_the_others_are_away_and_told_an_instant_then() -> None:
    scene = the_owners_agent_starts_first()
    for _ in range(5):
        assert scene.node(OWNER).parts.harmless_by() == FOREVER
        scene.run(GRANT_MS)
    scene.start()
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == scene.in_service(SERVICE) == [OWNER]
    assert scene.machines[OWNER].bites_at is not None


def test_it_may_be_stopped_again_before_they_are_back() -> None:
    scene = the_owners_agent_starts_first()
    scene.run(2 * GRANT_MS)
    scene.stop(OWNER)
    assert scene.counts["goodbyes while services run"] == 2


def asks_for_votes(scene: Scene, name: HierarchyId) -> None:
    """To the very millisecond."""
    seat, ends = scene.node(OWNER).state.quorum.seats[name], scene.now + 8 * GRANT_MS
    while seat.claim is None or seat.claim.stage is not Stage.ASKING:
        assert scene.now < ends
        scene.run(1)


def test_a_disk_that_fills_while_it_wins_a_new_term_ends_nothing() -> None:
    scene = the_owners_agent_starts_first()
    scene.run(3 * GRANT_MS)
    scene.start()
    asks_for_votes(scene, SERVICE)
    scene.machines[OWNER].disk_full = True
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.stop(OWNER)
    scene.start(OWNER)
    assert scene.node(OWNER).parts.harmless_by() == FOREVER, "also by the older register that is on disk"


def test_a_campaign_that_nobody_answers_holds_up_no_goodbye() -> None:
    scene = one_of_two_is_never_granted_again(noted=True)
    asks_for_votes(scene, OTHER.name)
    scene.stop(OWNER)
    scene.run(4 * SOON_MS)
    assert scene.counts["goodbyes while services run"] == 2


def test_the_consent_outlasts_a_crash_of_the_next_agent() -> None:
    scene = one_of_two_is_never_granted_again(noted=True)
    scene.crash(OWNER)
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == scene.in_service(OTHER.name) == [OWNER]


@pytest.mark.parametrize("crashes", [True, False])
def test_it_is_over_when_that_agent_has_looked_after_the_service(crashes: bool) -> None:
    scene = the_owners_agent_starts_first()
    scene.start()
    scene.run(4 * GRANT_MS)
    for peer in (CANDIDATE, VOTER):
        scene.network.part(OWNER, peer)
    scene.stop(OWNER)
    if crashes:
        scene.run(SOON_MS)
        scene.crash(OWNER)
        scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]


@pytest.mark.parametrize("persist_ms", [1, 500])
def test_what_a_stopped_agent_had_won_and_not_begun_is_taken_by_another(persist_ms: int) -> None:
    everywhere = replace(CLUSTER.hierarchies[0], nodes=CLUSTER.nodes)
    scene = Scene(cluster=replace(CLUSTER, witnesses=(), fencing=Fencing.REQUIRED, hierarchies=(everywhere,)))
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


def test_the_consent_ends_though_a_full_disk_keeps_the_register_of_that_time() -> None:
    scene = Scene()
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.machines[OWNER].disk_full = True
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert scene.machines[OWNER].disk.registers[0].unattended
    scene.crash(OWNER)
    scene.start(OWNER)
    assert not scene.node(OWNER).parts.is_left_alone(SERVICE)


def test_an_agent_whose_disk_is_full_says_goodbye_once_its_service_has_moved() -> None:
    scene = Scene()
    scene.machines[OWNER].disk_full = True
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 10 * GRANT_MS)
    scene.stop(OWNER)
    assert scene.counts["goodbyes"] == 1


def test_an_agent_whose_release_waits_for_the_disk_isnt_taken_for_lost() -> None:
    scene = Scene(cluster=replace(CLUSTER, fencing=Fencing.REQUIRED))
    scene.machines[OWNER].persist_ms = 20 * GRANT_MS
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(GRANT_MS)
    scene.stop(OWNER)
    scene.run(12 * GRANT_MS)
    assert scene.shots == scene.in_service(SERVICE) == []


def one_never_starts() -> Scene:
    scene = Scene()
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.RESTORE, NO_SCRIPT)
    scene.reload(replace(CLUSTER, hierarchies=(*CLUSTER.hierarchies, replace(OTHER, nodes=(OWNER,)))))
    scene.run(3 * GRANT_MS)
    assert scene.holders(OTHER.name) == [OWNER]
    return scene


def test_a_hierarchy_that_never_started_costs_no_reset_however_slow_its_remove_is() -> None:
    scene = one_never_starts()
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.REMOVE, Turn(takes_ms=GRANT_MS))
    the_owners_agent_starts_first(scene).run(3 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_nor_the_goodbye_of_an_agent_whose_disk_is_full() -> None:
    scene = one_never_starts()
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    scene.run(4 * GRANT_MS)
    scene.machines[OWNER].disk_full = True
    scene.stop(OWNER)
    scene.run(GRANT_MS // 2)
    assert scene.counts["goodbyes"] == 1


def test_it_costs_no_reset_when_grants_are_short_and_the_peers_stop_before_they_agree(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shutdown, "RELEASE_MS", 3 * GRANT_MS)  # as with the preset `fast`
    scene = one_never_starts()
    scene.machines[OWNER].persist_ms = 500
    scene.stop(OWNER)
    authority = scene.node(OWNER).parts.authority
    scene.run(750)
    assert (authority.agreed(SERVICE), authority.agreed(OTHER.name)) == (True, False)
    for node in (CANDIDATE, VOTER):
        scene.stop(node)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_a_standby_that_boots_later_leaves_to_a_stopped_agent_what_failed_to_start_there() -> None:
    scene, (resource,) = Scene(), CLUSTER.hierarchies[0].resources
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.power_off(CANDIDATE)
    scene.run(3 * GRANT_MS)
    scene.script.always(OWNER, resource.tag, Action.RESTORE, NO_SCRIPT)
    scene.command(OWNER, BringInService(hierarchy=SERVICE, node=OWNER))
    scene.run(3 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert scene.node(OWNER).parts.machines[SERVICE].is_down
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.boot(CANDIDATE)
    scene.run(12 * GRANT_MS)
    assert scene.holders(SERVICE) == []
    scene.script.always(OWNER, resource.tag, Action.RESTORE, Turn())
    scene.start(OWNER)
    scene.run(4 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_a_new_guardian_leaves_an_orderly_stop_all_its_time_when_one_of_two_loses_its_grants() -> None:
    orderly = replace(TWO, on_authority_lost=OnAuthorityLost.STOP, stop_within_ms=8 * GRANT_MS)
    scene = Scene(cluster=orderly)
    scene.script.always(OWNER, OTHER.resources[0].tag, Action.REMOVE, Turn(takes_ms=4 * GRANT_MS))
    scene.stop(OWNER)
    scene.run(GRANT_MS)
    scene.start(OWNER)
    scene.run(6 * GRANT_MS)
    for node in (CANDIDATE, VOTER):
        scene.edit(node, replace(orderly, hierarchies=CLUSTER.hierarchies))
    scene.run(10 * GRANT_MS)
    assert (scene.in_service(SERVICE), scene.in_service(OTHER.name)) == ([OWNER], [])


def test_what_was_stopped_by_hand_in_maintenance_isnt_touched_by_an_agent_that_starts_first() -> None:
    scene, (resource,) = Scene(), CLUSTER.hierarchies[0].resources
    scene.command(OWNER, Maintain(word=Maintenance(hierarchy=SERVICE, until_ms=10**9)))
    scene.run(GRANT_MS)
    scene.breaks(OWNER, resource.tag)
    scene.run(GRANT_MS)
    since = scene.now
    the_owners_agent_starts_first(scene).run(GRANT_MS // 2)
    scene.start()
    scene.run(4 * GRANT_MS)
    assert scene.holders(SERVICE) == [OWNER]
    assert {started.action for at, _, started in scene.actions if at > since} == {Action.CHECK}
