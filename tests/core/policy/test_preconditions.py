"""Tests of the preconditions for taking over from a lost owner: isolation check, confirmation and fencing."""

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Action, Fencing, Outcome, Quorum, Reason
from agent.core.ids import NodeId
from agent.core.messages import BringInService, Confirm
from agent.core.model import Confirmation
from tests.core.queries import start_times
from tests.core.reference import (
    FS,
    GROUPWARE,
    A,
    B,
    C,
    bring_in_service,
    cluster,
    groupware,
    running,
)
from tests.simulated.script import UNANSWERED, ScriptedResult
from tests.simulated.world import ISOLATION_ADDRESSES, World

DEAD_AFTER_MS, MINUTE_MS = 2_000, 60_000


def all_notices_of_kind(world: World, kind: Kind) -> list[Notice]:
    return [notice for _, _, notice in world.notices if notice.kind is kind]


def waits_for(world: World, node: NodeId) -> Reason | None:
    agent = world.machines[node].agent
    assert agent is not None
    return agent.node.state.hierarchies[GROUPWARE].candidacy.waits_for


# Fencing


def test_lost_owner_is_fenced_before_takeover_without_quorum() -> None:
    # The checkers verify that the hierarchy never runs on two nodes.
    world = running(fencing=Fencing.REQUIRED)
    world.network.partition(A, B)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    assert world.fence_attempts == [(B, A)]
    assert not world.machines[A].powered


def test_failed_fencing_blocks_takeover_and_alarms_once() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.network.partition(A, B)
    world.run(MINUTE_MS)
    assert world.in_service(GROUPWARE) == [A]
    assert waits_for(world, B) is Reason.FENCING
    assert len(world.fence_attempts) >= 5, "it is tried again and again"
    assert len(all_notices_of_kind(world, Kind.FENCING_FAILED)) == 1


def test_owner_returning_before_fencing_succeeds_keeps_hierarchy() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.network.partition(A, B)
    world.run(10_000)
    world.network.heal()
    world.run(MINUTE_MS)
    assert world.in_service(GROUPWARE) == [A]
    assert not all_notices_of_kind(world, Kind.OWNERSHIP_TAKEN)[1:], "nobody else ever took it"


def test_owner_is_off_substitutes_for_fencing() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    assert waits_for(world, B) is Reason.FENCING
    request = world.command(B, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    world.run(2_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_fencing_result_is_cleared_when_node_returns() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.power_off(A)
    world.run(10_000)
    world.boot(A)
    world.run(10_000)
    agent = world.machines[B].agent
    assert agent is not None
    assert A not in agent.node.state.fences


def test_cold_start_fences_nodes_never_seen() -> None:
    world = World(cluster(fencing=Fencing.REQUIRED, startup_grace_ms=5_000))
    world.start(B)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=15_000)
    assert world.fence_attempts == [(B, A)]


def test_owner_with_stopped_agent_is_not_fenced() -> None:
    world = running(fencing=Fencing.REQUIRED)
    world.stop(A)
    world.run(MINUTE_MS)
    assert world.occupied(GROUPWARE) == [A]
    assert not world.fence_attempts


THREE = {"quorum": Quorum.MAJORITY, "nodes": (A, B, C), "witnesses": (C,)}


def test_optional_fencing_does_not_delay_takeover_with_majority() -> None:
    world = running(groupware(nodes=(A, B)), fencing=Fencing.BESIDE, **THREE)
    world.script.fence_works = False
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    assert world.fence_attempts == [(B, A)]


def test_required_fencing_delays_takeover_with_majority() -> None:
    world = running(groupware(nodes=(A, B)), fencing=Fencing.REQUIRED, **THREE)
    world.script.fence_works = False
    world.power_off(A)
    world.run(MINUTE_MS // 2)
    assert world.in_service(GROUPWARE) == []
    assert waits_for(world, B) is Reason.FENCING
    world.script.fence_works = True
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=15_000)


@pytest.mark.parametrize("asked_at", [B, C])
def test_owner_is_off_reaches_election_winner_from_any_node(asked_at: NodeId) -> None:
    world = running(groupware(nodes=(A, B)), fencing=Fencing.REQUIRED, **THREE)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    request = world.command(asked_at, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    world.run(2_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def restarted_winner(first_check: ScriptedResult) -> World:
    """Return a cluster in which db-02 has won, cannot fence db-01, and has then restarted its agent.

    `first_check` is the result of the new agent's first probe of the filesystem.
    """
    world = running(quorum=Quorum.MAJORITY, nodes=(A, B, C), fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    world.script.once(B, FS, Action.CHECK, first_check)
    world.crash(B)
    world.start(B)
    world.run(2 * MINUTE_MS)
    return world


def assert_starts_only_after_fencing(world: World) -> None:
    assert start_times(world, Action.RESTORE, B) == []
    assert waits_for(world, B) is Reason.FENCING
    world.script.fence_works = True
    assert world.run_until(lambda: bool(start_times(world, Action.RESTORE, B)), within_ms=15_000)


def test_winner_still_waits_for_fencing_after_aborted_switchover() -> None:
    world = restarted_winner(UNANSWERED)
    world.script.once(B, FS, Action.REMOVE, ScriptedResult(takes_ms=1_000))
    request = world.command(B, bring_in_service(C))
    world.depart(C)
    world.run(5_000)
    assert world.answers[request].accepted
    assert_starts_only_after_fencing(world)


def test_winner_with_one_running_resource_restores_nothing_before_fencing() -> None:
    assert_starts_only_after_fencing(restarted_winner(ScriptedResult(Outcome.OK)))


def test_node_without_majority_does_not_fence() -> None:
    world = running(groupware(nodes=(A, B)), fencing=Fencing.REQUIRED, **THREE)
    world.network.partition(A, B)
    world.network.partition(B, C)
    world.run(MINUTE_MS)
    assert not world.fence_attempts
    assert world.in_service(GROUPWARE) == [A]


# isolation_check


@pytest.mark.parametrize(("reached", "owners"), [(0, []), (1, []), (2, [B]), (ISOLATION_ADDRESSES, [B])])
def test_takeover_requires_reaching_half_of_isolation_addresses(reached: int, owners: list[str]) -> None:
    world = running(isolation_check=True)
    world.reached[B] = reached
    world.power_off(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == owners
    assert bool(all_notices_of_kind(world, Kind.ISOLATED)) == (not owners)


def test_isolation_check_is_retried_until_it_passes() -> None:
    world = running(isolation_check=True)
    world.reached[B] = 0
    world.power_off(A)
    world.run(10_000)
    world.reached[B] = ISOLATION_ADDRESSES
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=2 * DEAD_AFTER_MS)
    assert len(all_notices_of_kind(world, Kind.ISOLATED)) == 2, "cut off, and back"


@pytest.mark.parametrize("heals_ms", range(10_000, 12_200, 100))
def test_reconnected_node_does_not_take_over_from_live_owner(heals_ms: int) -> None:
    world = running(isolation_check=True, may_part=True)
    world.reached[B] = 0
    world.network.partition(A, B)
    world.run(heals_ms)
    world.network.heal()
    world.reached[B] = ISOLATION_ADDRESSES
    world.run(10_000)
    assert [node for _, node, each in world.notices if each.kind is Kind.OWNERSHIP_SOUGHT] == [A]
    assert [each.severity for each in all_notices_of_kind(world, Kind.ISOLATED)] == [
        Severity.ALARM,
        Severity.INFO,
    ]
    asked = len(world.probes)
    world.run(MINUTE_MS)
    assert len(world.probes) == asked


def test_healthy_cluster_runs_no_isolation_probes() -> None:
    world = running(isolation_check=True)
    asked = len(world.probes)
    world.run(MINUTE_MS)
    assert len(world.probes) == asked


# confirm_failover


def awaiting_confirmation(*, default: bool) -> World:
    """Return a cluster in which db-01 is powered off and db-02 waits for an operator to confirm the
    failover.
    """
    spec = replace(groupware(), confirm=Confirmation(within_ms=MINUTE_MS, default=default))
    world = running(spec)
    world.power_off(A)
    world.run(5_000)
    assert waits_for(world, B) is Reason.CONFIRMING
    assert len(all_notices_of_kind(world, Kind.CONFIRMATION)) == 1
    return world


@pytest.mark.parametrize("default", [True, False])
def test_confirmation_timeout_applies_default_answer(default: bool) -> None:
    world = awaiting_confirmation(default=default)
    world.run(MINUTE_MS - 10_000)
    assert world.in_service(GROUPWARE) == []
    world.run(10_000)
    assert world.in_service(GROUPWARE) == ([B] if default else [])


def test_declined_failover_waits_until_it_is_confirmed() -> None:
    world = awaiting_confirmation(default=True)
    world.command(B, Confirm(hierarchy=GROUPWARE, take=False))
    world.run(10 * MINUTE_MS)
    assert world.in_service(GROUPWARE) == []
    world.command(B, Confirm(hierarchy=GROUPWARE, take=True))
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [B]


def test_returning_owner_cancels_pending_confirmation() -> None:
    world = awaiting_confirmation(default=True)
    world.boot(A)
    world.run(10_000)
    request = world.command(B, Confirm(hierarchy=GROUPWARE, take=True))
    world.run(1_000)
    assert not world.answers[request].accepted
    assert "no failover of groupware is waiting for confirmation" in world.answers[request].text


def test_in_service_command_bypasses_confirmation_and_isolation_check() -> None:
    spec = replace(groupware(), confirm=Confirmation(within_ms=MINUTE_MS, default=False))
    world = running(spec, isolation_check=True)
    world.reached[B] = 0
    world.power_off(A)
    world.run(5_000)
    world.command(B, BringInService(hierarchy=GROUPWARE))
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


# Reasserting


def test_resource_is_reasserted_1_5_and_30_seconds_after_takeover() -> None:
    resources = tuple(replace(each, reasserts=each.tag == FS) for each in groupware().resources)
    world = running(groupware(resources=resources))
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    world.run(2 * MINUTE_MS)
    starts = [(at, start) for at, node, start in world.actions if node == B and start.tag == FS]
    restored = next(at for at, start in starts if start.action is Action.RESTORE) + 10
    said = [at - restored for at, start in starts if start.action is Action.REASSERT]
    assert [round(each, -3) for each in said] == [1_000, 5_000, 30_000]
