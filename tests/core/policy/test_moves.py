"""Tests of switchover, switchback, out-of-service and recover, including faults and commands during a
move.
"""

from dataclasses import replace

from agent.core.effects import Kind
from agent.core.enums import Action, ResourceState, Switchback
from agent.core.ids import NodeId
from tests.core.queries import resource_state
from tests.core.reference import (
    CHAIN,
    CYDE,
    FS,
    GROUPWARE,
    IP,
    A,
    B,
    C,
    bring_in_service,
    groupware,
    recover,
    running,
    take_out_of_service,
    with_resource,
)
from tests.simulated.script import FAILS, HANGS, UNANSWERED, ScriptedResult
from tests.simulated.world import World


def action_order(world: World, node: NodeId, action: Action) -> list[str]:
    return [start.tag for _, at, start in world.actions if at == node and start.action is action]


def kinds(world: World) -> list[Kind]:
    return [notice.kind for _, _, notice in world.notices]


def test_switchover_stops_source_before_starting_target() -> None:
    world = running()
    request = world.command(A, bring_in_service(B))
    world.run(2_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]
    assert action_order(world, A, Action.REMOVE) == list(reversed(CHAIN))
    # The checkers also verify that no resource ran on both nodes.
    assert action_order(world, B, Action.RESTORE) == list(CHAIN)


def test_switchover_adds_no_delay_to_resource_actions() -> None:
    world = running()
    began = world.now
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    assert world.now - began <= 200


def test_switchover_to_current_owner_does_nothing() -> None:
    world = running()
    seen = len(world.actions)
    request = world.command(B, bring_in_service(A))
    world.run(500)
    assert world.answers[request].accepted
    assert "db-01 already owns groupware" in world.answers[request].text
    assert all(start.action is Action.CHECK for _, _, start in world.actions[seen:])


def test_switchover_to_ineligible_node_is_rejected_with_reason() -> None:
    world = running()
    world.break_resource(A, CYDE)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [B]
    request = world.command(B, bring_in_service(A))
    world.run(100)
    assert not world.answers[request].accepted
    assert "db-01 cannot take over groupware: cyde_5_0 failed on db-01" in world.answers[request].text
    assert "kage recover cyde_5_0" in world.answers[request].text


def test_switchover_to_lost_node_is_rejected() -> None:
    world = running()
    world.power_off(B)
    world.run(5_000)
    request = world.command(A, bring_in_service(B))
    assert not world.answers[request].accepted
    assert "db-02 is unreachable: the node is lost (its heartbeats stopped)" in world.answers[request].text
    assert world.in_service(GROUPWARE) == [A]


def test_source_restarts_hierarchy_if_target_dies_during_stop() -> None:
    world = running()
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=5_000))
    world.command(A, bring_in_service(B))
    world.run(500)
    world.power_off(B)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]


def test_source_takes_hierarchy_back_if_target_dies_after_handover() -> None:
    world = running()
    world.script.once(B, CYDE, Action.RESTORE, HANGS)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    world.power_off(B)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_failed_owner_retries_if_failover_target_dies() -> None:
    world = running()
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, FAILS)
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=8_000))
    world.run_until(lambda: Kind.FAILOVER_BEGUN in kinds(world), within_ms=15_000)
    world.power_off(B)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A]


def test_second_switchover_command_redirects_move() -> None:
    world = running(groupware(nodes=(A, B, C)), nodes=(A, B, C))
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=2_000))
    first = world.command(A, bring_in_service(B))
    world.run(500)
    second = world.command(A, bring_in_service(C))
    world.run(10_000)
    assert world.answers[first].accepted
    assert world.answers[second].accepted
    assert world.in_service(GROUPWARE) == [C]


def test_in_service_command_for_source_cancels_move() -> None:
    world = running()
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=2_000))
    world.command(A, bring_in_service(B))
    world.run(500)
    request = world.command(A, bring_in_service(A))
    world.run(10_000)
    assert world.answers[request].accepted
    assert "already" not in world.answers[request].text
    assert world.in_service(GROUPWARE) == [A]


def test_out_of_service_during_move_holds_hierarchy() -> None:
    world = running()
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=2_000))
    world.command(A, bring_in_service(B))
    world.run(500)
    world.command(B, take_out_of_service())
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []


def test_out_of_service_during_unpersisted_takeover_holds_hierarchy() -> None:
    world = running()
    world.machines[B].persist_ms = 1_000
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: kinds(world).count(Kind.OWNERSHIP_SOUGHT) == 2, within_ms=2_000)
    request = world.command(B, take_out_of_service())
    world.run(20_000)
    assert world.answers[request].accepted
    assert world.occupied(GROUPWARE) == []


def test_intelligent_switchback_keeps_hierarchy_on_current_owner() -> None:
    world = running()
    world.command(A, bring_in_service(B))
    world.run(120_000)
    assert world.in_service(GROUPWARE) == [B]


def test_automatic_switchback_waits_until_preferred_node_is_stably_eligible() -> None:
    world = running(groupware(switchback=Switchback.AUTOMATIC, switchback_after_ms=5_000))
    world.power_off(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]
    world.boot(A)
    world.run(4_500)
    assert world.in_service(GROUPWARE) == [B]
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=3_000)


def test_automatic_switchback_waits_for_failure_timeout_of_preferred_node() -> None:
    spec = groupware(switchback=Switchback.AUTOMATIC, failure_timeout_ms=60_000)
    world = running(spec)
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, FAILS)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=20_000)
    world.run(50_000)
    assert world.in_service(GROUPWARE) == [B]
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=20_000)


def test_out_of_service_survives_restarts_and_reboots() -> None:
    world = running()
    world.command(A, take_out_of_service())
    world.run(5_000)
    assert world.occupied(GROUPWARE) == []
    world.crash(A)
    world.start(A)
    world.run(5_000)
    world.power_off(A)
    world.power_off(B)
    world.run(5_000)
    world.boot(B)
    world.run(60_000)
    world.boot(A)
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []


def test_out_of_service_survives_loss_of_last_owner() -> None:
    world = running()
    world.command(A, take_out_of_service())
    world.run(5_000)
    world.power_off(A)
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []


def test_held_hierarchy_starts_on_requested_node() -> None:
    world = running()
    world.command(A, take_out_of_service())
    world.run(5_000)
    request = world.command(A, bring_in_service(B))
    world.run(5_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_held_hierarchy_starts_on_highest_priority_node_by_default() -> None:
    world = running()
    world.command(A, take_out_of_service())
    world.run(5_000)
    world.command(B, bring_in_service())
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_in_service_is_rejected_while_owner_agent_is_stopped() -> None:
    world = running()
    world.stop(A)
    world.run(5_000)
    request = world.command(B, bring_in_service(B))
    assert not world.answers[request].accepted
    assert "db-01 owns groupware and may still be running it" in world.answers[request].text
    assert world.in_service(GROUPWARE) == [A]


def test_in_service_starts_on_failed_node_when_owner_is_lost() -> None:
    world = running()
    world.script.always(B, FS, Action.RESTORE, FAILS)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == []  # The earlier restore on db-02 failed.
    world.script.clear()
    request = world.command(B, bring_in_service(B))
    world.run(2_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [B]


def test_recover_makes_failed_node_eligible_for_switchover() -> None:
    world = running()
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, FAILS)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=20_000)
    world.command(B, recover(CYDE))
    world.run(1_000)
    request = world.command(B, bring_in_service(A))
    world.run(2_000)
    assert world.answers[request].accepted
    assert world.in_service(GROUPWARE) == [A]


def test_switchover_that_interrupts_a_recovery_leaves_no_failed_resource_on_the_standby() -> None:
    world = running()
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, HANGS)
    assert world.run_until(lambda: bool(action_order(world, A, Action.RECOVER)), within_ms=20_000)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=20_000)
    assert resource_state(world, A, CYDE) is ResourceState.OSU


def test_recover_of_any_resource_retries_all_failed_resources() -> None:
    spec = with_resource(groupware(), CYDE, failover=False)
    world = running(spec)
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, FAILS)
    world.run_until(lambda: Kind.NOWHERE_TO_GO in kinds(world), within_ms=15_000)
    world.command(A, recover(IP))
    world.run(3_000)
    assert world.in_service(GROUPWARE) == [A]


def test_recover_during_recovery_with_unknown_result_still_retries() -> None:
    world = running()
    world.break_resource(A, CYDE)
    world.script.once(A, CYDE, Action.RECOVER, ScriptedResult(outcome=UNANSWERED.outcome, takes_ms=1_000))
    world.run_until(lambda: Action.RECOVER in {s.action for _, _, s in world.actions}, within_ms=15_000)
    world.command(A, recover(CYDE))
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]


def test_concurrent_recover_and_in_service_start_hierarchy_on_one_node() -> None:
    spec = groupware(failure_timeout_ms=3_600_000)
    world = running(spec)
    for node in (A, B):
        world.script.always(node, CYDE, Action.RESTORE, FAILS)
        world.script.always(node, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(20_000)
    world.command(B, take_out_of_service())
    world.run(1_000)
    world.script.clear()
    world.power_off(A)
    world.boot(A)
    world.run(5_000)
    world.command(A, recover(CYDE))
    world.command(B, bring_in_service())
    world.run(5_000)
    assert len(world.in_service(GROUPWARE)) == 1


def test_takeover_from_stopped_owner_requires_owner_is_off() -> None:
    world = running()
    world.stop(A)
    world.run(1_000)
    world.power_off(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == []  # db-02 cannot determine that the host is off.
    asked = world.command(B, bring_in_service())
    world.run(1_000)
    assert not world.answers[asked].accepted
    assert "--owner-is-off db-01" in world.answers[asked].text
    asked = world.command(B, replace(bring_in_service(), owner_is_off=A))
    assert world.answers[asked].accepted
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [B]
    world.boot(A)
    world.run(10_000)
    assert world.occupied(GROUPWARE) == [B]


def test_owner_is_off_is_rejected_for_reachable_node_or_non_owner() -> None:
    world = running()
    off = world.command(B, replace(bring_in_service(B), owner_is_off=A))
    other = world.command(A, replace(bring_in_service(B), owner_is_off=B))
    world.run(1_000)
    assert "its agent is responding" in world.answers[off].text
    assert "current owner: db-01" in world.answers[other].text
    assert world.in_service(GROUPWARE) == [A]
