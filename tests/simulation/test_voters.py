"""Tests of membership changes: replacing hosts, and adding or removing nodes and arbiters, under faults."""

import os
from dataclasses import replace

import pytest

from agent.core.authority import arbiter_vote
from agent.core.effects import DurableState, Kind
from agent.core.enums import Action, Fencing, Outcome
from agent.core.ids import FOREVER, NodeId
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.model import Cluster
from tests.simulated.arbiter import FIRST_ARBITER
from tests.simulated.script import ScriptedResult
from tests.simulation.directed import (
    CANDIDATE,
    CLUSTER,
    GRANT_MS,
    INTERVAL_MS,
    OWNER,
    SERVICE,
    VOTER,
    WITH_ARBITER,
    Scenario,
)
from tests.simulation.directed_self_fencing import TWO_HIERARCHIES
from tests.simulation.directed_voters import (
    EXTRA_WITNESSES,
    FIVE_VOTERS,
    OLD,
    SECOND_ARBITER,
    WITH_ORDERLY_STOP,
    MembershipScenario,
    replaced_host_returns,
)
from tests.simulation.run import _recover_unremoved, is_healthy
from tests.simulation.voters import run_seed

NEW_VOTER_WAITS_FOR_DEPARTING_HOST = 50
TWO_LISTS_GET_ONE_NUMBER = 221
DEPARTING_HOST_WINS_TERM = (50000232, 50001691)  # A removed host, and a replaced host.
HOST_REPLACED_WHILE_AGENT_STOPS = 50252141
REMOVED_HOST_HOLDS_ARBITER_VOTE = 60083277
CANDIDATE_WINS_ONE_OF_TWO_ARBITERS = 60032878
MOVE_LOSES_TARGET_BEFORE_FENCING = 60061206
REMOVED_HOST_WINS_UNNOTICED = 60148986
SEEDS = (
    *range(int(os.environ.get("KAGE_VOTER_SEEDS", "12"))),
    NEW_VOTER_WAITS_FOR_DEPARTING_HOST,
    TWO_LISTS_GET_ONE_NUMBER,
    *DEPARTING_HOST_WINS_TERM,
    HOST_REPLACED_WHILE_AGENT_STOPS,
    REMOVED_HOST_HOLDS_ARBITER_VOTE,
    CANDIDATE_WINS_ONE_OF_TWO_ARBITERS,
    MOVE_LOSES_TARGET_BEFORE_FENCING,
    REMOVED_HOST_WINS_UNNOTICED,
)


def has_rejoined(scene: MembershipScenario, node: NodeId) -> bool:
    return scene.node(node).state.quorum.learning is None


@pytest.mark.parametrize("seed", SEEDS)
def test_membership_changes_violate_no_invariant(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The invariant checkers raise `ViolationError` at the first step that violates an invariant."""
    # Otherwise these seeds would produce different runs.
    monkeypatch.setattr("tests.simulation.voter_changes.JOINT_RESTART_SHARE", 0)
    run_seed(seed, scale=100)


def test_joint_restarts_violate_no_invariant() -> None:
    assert sum(
        run_seed(seed, scale=100).counts["voters: owners that stop with a voter"] for seed in range(12, 20)
    )


def test_switchback_may_start_while_other_hierarchy_is_recovering() -> None:
    world = run_seed(70288136, scale=100)
    assert world.in_service("h1")


@pytest.mark.parametrize("node", [OWNER, CANDIDATE], ids=["on the owner", "on the standby"])
def test_hierarchy_returns_after_failed_remove_with_operator_recover(node: NodeId) -> None:
    scene, tag = Scenario(), CLUSTER.hierarchies[0].resources[0].tag
    for action in (Action.REMOVE, Action.FORCE_REMOVE):
        scene.script.always(node, tag, action, ScriptedResult(Outcome.FAILED))
    if node == OWNER:
        scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    else:
        scene.crash(node)
        scene.start_by_hand(node, tag)
        scene.start(node)
    scene.run(2 * GRANT_MS)
    scene.script.clear()
    assert _recover_unremoved(scene, SERVICE)
    assert scene.run_until(lambda: is_healthy(scene, SERVICE), 4 * GRANT_MS)


def test_wrong_replaced_list_is_rejected_with_correction() -> None:
    scene = MembershipScenario(replace(WITH_ARBITER, replaced=(CANDIDATE,)))
    for replaced, why in (
        ((), f"add {CANDIDATE} to cluster.replaced"),
        ((CANDIDATE, NodeId("typo")), "cluster.replaced lists typo"),
        ((CANDIDATE, CANDIDATE), f"the agent on {CANDIDATE} is still running"),
    ):
        assert why in scene.change_rejection(
            OWNER, replace(scene.cluster, replaced=replaced, voters_mark="1")
        )


def test_new_host_votes_soon_after_arbiter_has_new_voter_list() -> None:
    """No takeover is possible until the new host has read the arbiter's record again."""
    scene = MembershipScenario(WITH_ARBITER)
    scene.power_off(CANDIDATE)
    after = scene.replace_host(CANDIDATE, "1")
    scene.run(8 * GRANT_MS)
    assert scene.try_activate(OWNER, after)
    authority = scene.node(CANDIDATE).context.authority
    assert authority.awaited_voters()
    soon_ms = arbiter_vote.SLOW_RETRY_MS + INTERVAL_MS
    assert scene.run_until(lambda: not authority.awaited_voters(), soon_ms)
    assert scene.run_until(lambda: has_rejoined(scene, CANDIDATE), GRANT_MS + INTERVAL_MS)


def test_switchover_to_new_host_is_rejected_until_it_votes() -> None:
    scene = MembershipScenario(WITH_ARBITER)
    scene.power_off(CANDIDATE)
    scene.activate_when_allowed(OWNER, scene.replace_host(CANDIDATE, "1"))
    assert scene.run_until(lambda: not scene.node(CANDIDATE).context.authority.awaited_voters(), 8 * GRANT_MS)
    scene.run(GRANT_MS // 2)
    answer = scene.answers[scene.command(OWNER, BringInService(hierarchy=SERVICE, node=CANDIDATE))]
    assert not answer.accepted
    assert "the votes that the old host cast" in answer.text


def test_temporary_wait_does_not_reject_change_permanently() -> None:
    scene = MembershipScenario(WITH_ARBITER)
    after = scene.set_arbiters(FIRST_ARBITER, SECOND_ARBITER, mark="1")
    scene.crash(CANDIDATE)
    scene.start(CANDIDATE)
    scene.run(GRANT_MS // 2)
    assert "became reachable so recently" in scene.change_rejection(OWNER, after)
    assert scene.node(OWNER).context.authority.membership_change_rejection(after, FOREVER) == ""


def test_restart_of_peer_with_new_list_does_not_delay_change() -> None:
    scene = MembershipScenario(WITH_ORDERLY_STOP)
    scene.power_off(VOTER)
    after = scene.replace_host(VOTER, "1")
    scene.activate_when_allowed(CANDIDATE, after)
    scene.run(GRANT_MS)
    assert scene.change_rejection(OWNER, after) == ""


@pytest.mark.parametrize("fencing", [Fencing.REQUIRED, Fencing.BESIDE])
def test_replacing_unfenced_host_needs_confirmation_and_spares_new_host(
    fencing: Fencing,
) -> None:
    scene = MembershipScenario(replace(CLUSTER, fencing=fencing))
    scene.script.fence_works = False
    scene.power_off(OWNER)
    scene.run(10 * GRANT_MS)
    after = scene.replace_host(OWNER, "1")
    scene.crash(OWNER)  # The new host is on but has no agent yet.
    for node in (VOTER, CANDIDATE):
        assert f"kage start {SERVICE} --owner-is-off {OWNER}" in scene.change_rejection(node, after)
    scene.command(VOTER, BringInService(hierarchy=SERVICE, owner_is_off=OWNER))
    for node in (VOTER, CANDIDATE):
        scene.activate_when_allowed(node, after)
    scene.script.fence_works = True
    scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [CANDIDATE]
    assert scene.machines[OWNER].powered


@pytest.mark.parametrize("fencing", [Fencing.REQUIRED, Fencing.BESIDE])
def test_replacing_unfenced_host_needs_confirmation_per_hierarchy(fencing: Fencing) -> None:
    scene = MembershipScenario(replace(TWO_HIERARCHIES, fencing=fencing))
    scene.script.fence_works = False
    scene.power_off(OWNER)
    scene.run(10 * GRANT_MS)
    after = scene.replace_host(OWNER, "1")
    scene.crash(OWNER)
    for spec in TWO_HIERARCHIES.hierarchies:
        assert f"kage start {spec.name} --owner-is-off {OWNER}" in scene.change_rejection(CANDIDATE, after)
        scene.command(CANDIDATE, BringInService(hierarchy=spec.name, owner_is_off=OWNER))
        scene.run(GRANT_MS)
    for node in (VOTER, CANDIDATE):
        scene.activate_when_allowed(node, after)
    scene.script.fence_works = True
    scene.run(10 * GRANT_MS)
    assert scene.machines[OWNER].powered


def test_replacement_is_rejected_if_change_also_shortens_promises() -> None:
    """The new host would know only the shorter duration, and could vote before an inherited promise
    expires.
    """
    scene = MembershipScenario(WITH_ORDERLY_STOP)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    after = scene.replace_host(CANDIDATE, "1")
    assert scene.change_rejection(OWNER, replace(after, stop_within_ms=9 * GRANT_MS)) == ""
    assert "Apply the two separately" in scene.change_rejection(
        OWNER, replace(after, stop_within_ms=GRANT_MS)
    )


def test_newer_voter_list_at_arbiter_alarms_only_replaced_host() -> None:
    def alarmed(scene: MembershipScenario, since: int = 0) -> list[str]:
        return [
            each.text for at, _, each in scene.notices if each.kind is Kind.ARBITER_TROUBLE and at >= since
        ]

    scene = MembershipScenario(WITH_ARBITER)
    assert scene.try_activate(OWNER, scene.set_arbiters(FIRST_ARBITER, mark="1"))
    scene.run(2 * arbiter_vote.READ_INTERVAL_MS)
    assert scene.node(CANDIDATE).state.quorum.seats[SERVICE].arbiter.record.voter_list.mark == "1"
    assert alarmed(scene) == []
    scene = replaced_host_returns()
    (text,) = alarmed(scene, since=scene.now - 10 * GRANT_MS)
    assert "newer voter list" in text


def test_membership_change_waits_until_state_is_persisted() -> None:
    """A new owner must not restart before its ownership is on disk.

    It would know only of the previous owner, which is permanently gone, and wait for that owner forever.
    """
    scene = MembershipScenario(WITH_ARBITER)
    scene.machines[CANDIDATE].persist_ms = slow_ms = GRANT_MS // 10
    scene.power_off(OWNER)
    authority = scene.node(CANDIDATE).context.authority
    assert scene.run_until(lambda: authority.register(SERVICE).owner == CANDIDATE, 10 * GRANT_MS)
    after = scene.replace_host(OWNER, "1")
    assert "writing its state to disk" in scene.change_rejection(CANDIDATE, after)
    assert authority.membership_change_rejection(after, FOREVER) == "", "a write only delays the change"
    scene.run(slow_ms)
    assert scene.change_rejection(CANDIDATE, after) == ""


def test_hierarchy_started_by_replaced_host_recovers_after_it_is_off() -> None:
    scene = MembershipScenario(WITH_ARBITER)
    scene.command(OWNER, TakeOutOfService(hierarchy=SERVICE))
    scene.run(6 * GRANT_MS)
    scene.network.partition(OWNER, CANDIDATE)
    scene.run(4 * GRANT_MS)
    scene.command(CANDIDATE, BringInService(hierarchy=SERVICE, node=CANDIDATE))
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 10 * GRANT_MS)
    after = scene.replace_host(CANDIDATE, "1")
    scene.network.heal()
    assert scene.try_activate(OWNER, after), "it doesn't know yet that the machine that goes owns anything"
    scene.run(10 * GRANT_MS)
    scene.power_off(OLD)
    assert scene.run_until(lambda: len(scene.in_service(SERVICE)) == 1, 40 * GRANT_MS)


def test_old_arbiter_can_be_dropped_only_after_joint_phase_completes() -> None:
    scene = MembershipScenario(WITH_ARBITER)
    both = scene.set_arbiters(FIRST_ARBITER, SECOND_ARBITER, mark="1")
    alone = replace(both, arbiters=(SECOND_ARBITER,), voters_mark="2")
    for node in (CANDIDATE, OWNER):
        assert scene.try_activate(node, both)
        assert scene.change_rejection(node, alone), "the other node, or an arbiter, isn't as far"
        scene.run(10 * GRANT_MS)
    assert not scene.change_rejection(CANDIDATE, alone)
    assert "must keep voting" in scene.change_rejection(
        OWNER, replace(both, arbiters=("third",), voters_mark="2")
    )


def test_new_arbiter_vote_suffices_for_takeover_after_migration() -> None:
    scene = MembershipScenario(WITH_ARBITER)
    for mark, arbiters in enumerate(((FIRST_ARBITER, SECOND_ARBITER), (SECOND_ARBITER,)), start=1):
        after = scene.set_arbiters(*arbiters, mark=str(mark))
        for node in (CANDIDATE, OWNER):
            assert scene.try_activate(node, after), scene.change_rejection(node, after)
            scene.run(10 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]
    scene.power_off(OWNER)
    assert scene.run_until(lambda: scene.in_service(SERVICE) == [CANDIDATE], 8 * GRANT_MS)


def lose_state_after_two_removals() -> tuple[MembershipScenario, Cluster]:
    """Remove two of five voters, then leave one host off with an empty disk and the original
    configuration.
    """
    scene = MembershipScenario(FIVE_VOTERS)
    first, after = scene.cluster, scene.cluster
    for mark, node in enumerate(EXTRA_WITNESSES, start=1):
        scene.power_off(node)
        scene.run(4 * GRANT_MS)
        after = scene.remove_nodes(node, mark=str(mark))
        for each in after.nodes:
            if scene.machines[each].powered:
                assert scene.try_activate(each, after)
                scene.run(4 * GRANT_MS)
    scene.power_off(CANDIDATE)
    machine = scene.machines[CANDIDATE]
    machine.id, machine.disk = "another", DurableState()
    machine.cluster, machine.known_hosts = first, scene.hosts_by_list["0"]
    return scene, after


def test_host_with_lost_state_and_old_config_can_activate_current_voter_list() -> None:
    scene, after = lose_state_after_two_removals()
    scene.boot(CANDIDATE)
    scene.start(CANDIDATE)
    scene.run(4 * GRANT_MS)
    assert not has_rejoined(scene, CANDIDATE)
    assert scene.try_activate(CANDIDATE, after)
    assert scene.run_until(lambda: has_rejoined(scene, CANDIDATE), 20 * GRANT_MS)


@pytest.mark.parametrize("has_the_new_file", [True, False])
def test_membership_change_completes_despite_disk_loss_midway(has_the_new_file: bool) -> None:
    scene = MembershipScenario(replace(CLUSTER, arbiter=True))
    scene.cluster = after = replace(scene.cluster, arbiter=False, voters_mark="1")
    scene.hosts_by_list["1"] = scene.hosts_by_list["0"]
    assert scene.try_activate(CANDIDATE, after)
    scene.run(4 * GRANT_MS)
    scene.lose_disk(VOTER)
    machine = scene.machines[VOTER]
    machine.id, machine.cluster = "another", after if has_the_new_file else machine.cluster
    scene.boot(VOTER)
    scene.run(4 * GRANT_MS)
    for node in (OWNER,) if has_the_new_file else (VOTER, OWNER):
        scene.activate_when_allowed(node, after)
    assert scene.run_until(lambda: has_rejoined(scene, VOTER), 8 * GRANT_MS)
    assert scene.in_service(SERVICE) == [OWNER]


def test_host_with_lost_state_does_not_rejoin_through_removed_hosts() -> None:
    scene, _ = lose_state_after_two_removals()
    for node in (CANDIDATE, *EXTRA_WITNESSES):
        scene.boot(node)
        scene.start(node)
    scene.run(60 * GRANT_MS)
    assert not has_rejoined(scene, CANDIDATE), "it would vote by a list that is overruled"


def departing_host_wins_term(*, replaced: bool) -> tuple[MembershipScenario, Cluster]:
    """Let a departing host take over with the witness's vote during a membership change, then power it off.

    Only the original owner has activated the new voter list.
    """
    scene = MembershipScenario(CLUSTER)
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    after = scene.replace_host(CANDIDATE, "1") if replaced else scene.remove_nodes(CANDIDATE, mark="1")
    assert scene.try_activate(OWNER, after)
    scene.run(4 * GRANT_MS)
    scene.power_off(OWNER)
    old = OLD if replaced else CANDIDATE
    scene.boot(old)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 20 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.power_off(old)
    scene.boot(OWNER)
    scene.run(20 * GRANT_MS)
    assert not scene.in_service(SERVICE)
    return scene, after


@pytest.mark.parametrize("replaced", [True, False])
def test_change_resumes_after_departing_owner_is_confirmed_off(replaced: bool) -> None:
    scene, after = departing_host_wins_term(replaced=replaced)
    why = scene.change_rejection(VOTER, after)
    assert f"run on {VOTER}: kage start {SERVICE} --owner-is-off {CANDIDATE}" in why
    request = scene.command(VOTER, BringInService(hierarchy=SERVICE, owner_is_off=CANDIDATE))
    scene.run(4 * GRANT_MS)
    assert scene.answers[request].accepted, scene.answers[request]
    assert scene.try_activate(VOTER, after)
    assert scene.run_until(lambda: len(scene.in_service(SERVICE)) == 1, 20 * GRANT_MS)


def test_owner_is_off_confirmation_is_cleared_when_owner_returns() -> None:
    scene, after = departing_host_wins_term(replaced=True)
    scene.command(VOTER, BringInService(hierarchy=SERVICE, owner_is_off=CANDIDATE))
    scene.power_off(OWNER)
    scene.boot(OLD)
    assert scene.run_until(lambda: scene.in_service(SERVICE), 20 * GRANT_MS)
    scene.run(GRANT_MS)
    scene.power_off(OLD)
    scene.boot(OWNER)
    scene.run(20 * GRANT_MS)
    assert "--owner-is-off" in scene.change_rejection(VOTER, after)


def test_command_for_hierarchy_of_removed_owner_suggests_owner_is_off() -> None:
    scene, _ = departing_host_wins_term(replaced=False)
    for command in (BringInService(hierarchy=SERVICE), TakeOutOfService(hierarchy=SERVICE)):
        assert not scene.answers[scene.command(OWNER, command)].accepted
    answer = scene.answers[scene.command(OWNER, BringInService(hierarchy=SERVICE))]
    assert f"{CANDIDATE} was removed from the cluster" in answer.text
    assert f"--owner-is-off {CANDIDATE}" in answer.text


@pytest.mark.parametrize("is_removed", [True, False])
def test_new_host_rejoins_although_owner_is_permanently_off(is_removed: bool) -> None:
    """Only the witness can publish the new voter list, and only the new host can run the hierarchy."""
    scene = MembershipScenario(replace(CLUSTER, arbiter=True))
    scene.power_off(CANDIDATE)
    scene.run(4 * GRANT_MS)
    after = scene.replace_host(CANDIDATE, "1")
    scene.activate_when_allowed(VOTER, after)
    scene.power_off(OWNER)
    if is_removed:
        after = scene.remove_nodes(OWNER, mark="2")
        for node in after.nodes:
            scene.crash(node)
            scene.machines[node].cluster, scene.machines[node].known_hosts = after, scene.hosts_by_list["2"]
            scene.start(node)
    scene.run(8 * GRANT_MS)
    for node in (CANDIDATE,) if is_removed else (CANDIDATE, VOTER):
        scene.command(node, BringInService(hierarchy=SERVICE, owner_is_off=OWNER))
    assert scene.run_until(lambda: has_rejoined(scene, CANDIDATE), 8 * GRANT_MS)
