"""Tests that moves, retries and planned work do not make an outage worse."""

from dataclasses import replace
from itertools import pairwise

import pytest

from agent.core.effects import Kind
from agent.core.enums import REMOVALS, Action, Quorum, ResourceState, Switchback
from agent.core.messages import AskKit, Maintain, Maintenance
from agent.core.model import Heartbeat
from agent.core.policy.ownership.explanation import explain
from tests.core.queries import ineligibility, notices_of_kind, resource_state, start_times
from tests.core.reference import (
    CYDE,
    CYSS,
    FS,
    GROUPWARE,
    IP,
    A,
    B,
    C,
    bring_in_service,
    chain,
    cluster,
    groupware,
    recover,
    take_out_of_service,
    with_resource,
)
from tests.simulated.script import FAILS, ScriptedResult
from tests.simulated.world import World

MINUTE = 60_000


def service(*tags, **settings):
    spec = groupware(resources=chain(*(tags or (FS, CYDE, IP))), **settings)
    return with_resource(spec, IP, is_address=True)


def start(spec):
    heartbeat = Heartbeat(interval_ms=5_000, dead_after_ms=20_000)
    world = World(
        cluster(
            spec, nodes=spec.nodes, heartbeat=heartbeat, quorum=Quorum.MAJORITY, arbiter=len(spec.nodes) == 2
        )
    )
    world.start()
    assert serves(world, A)
    world.run(10_000)
    return world


def serves(world, node, within_ms=MINUTE):
    return world.run_until(lambda: world.in_service(GROUPWARE) == [node], within_ms)


def owners(world):
    return [node for _, node, notice in world.raw_notices if notice.kind is Kind.OWNERSHIP_TAKEN]


def times_of(world, message_id):
    return [at for at, _, notice in world.raw_notices if notice.phrase and notice.phrase["id"] == message_id]


def fail_on(world, *nodes, responds, tag=CYDE):
    for node in nodes:
        world.kits.applications.fail(node, tag, responds=responds)


def block_removal(world, node=A, result=FAILS):
    for action in REMOVALS:
        world.script.always(node, FS, action, result)


def test_shared_errors_end_on_first_owner_and_heal_without_restart():
    world = start(service(failure_timeout_ms=2 * MINUTE))
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    seen = len(world.actions)
    world.run(4 * MINUTE)
    assert owners(world) == [A, B, A]
    assert world.in_service(GROUPWARE) == [A]
    assert resource_state(world, A, CYDE) is ResourceState.OSF
    world.kits.applications.heal()
    world.run(11_000)
    assert resource_state(world, A, CYDE) is ResourceState.ISP
    assert {action.action for _, _, action in world.actions[seen:]} == {Action.CHECK}


def test_local_fault_after_shared_fault_fails_over():
    world = start(service())
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    world.kits.applications.heal()
    world.run(MINUTE)
    fail_on(world, A, responds=True)
    assert serves(world, B)


def test_recover_command_repeats_futile_failover():
    world = start(service())
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    world.kits.applications.heal()
    fail_on(world, A, responds=True)
    world.command(B, recover())
    assert serves(world, B)


def test_takeover_during_shared_errors_starts_address():
    world = start(service())
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    world.power_off(A)
    assert world.run_until(lambda: IP in world.machines[B].working, 35_000)


def test_failover_tries_third_node_before_it_returns():
    world = start(service(nodes=(A, B, C)))
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    assert owners(world) == [A, B, C]


def test_application_above_errors_starts_only_on_first_owner():
    world = start(service(CYDE, CYSS, IP))
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    assert not start_times(world, Action.RESTORE, B, CYSS)
    assert world.in_service(GROUPWARE) == [A]


def test_switchover_to_erroring_node_never_starts_address_there():
    world = start(service())
    fail_on(world, B, responds=True)
    world.command(A, bring_in_service(B))
    world.run(2 * MINUTE)
    assert owners(world) == [A, B, A]
    assert not start_times(world, Action.RESTORE, B, IP)
    assert ineligibility(world, B), "the owner never had this fault"


def test_switchover_rolls_back_if_resource_without_failover_blocks_address():
    world = start(with_resource(service(), CYDE, failover=False))
    fail_on(world, B, responds=False)
    world.command(A, bring_in_service(B))
    world.run(10_000)
    assert owners(world) == [A, B, A]


def test_failed_switchback_is_repeated_less_often():
    world = start(service(switchback=Switchback.AUTOMATIC, failure_timeout_ms=MINUTE))
    fail_on(world, A, responds=False)
    world.run(9 * MINUTE)
    assert [(b - a) // MINUTE for a, b in pairwise(times_of(world, "rolling-back"))] == [1, 2, 4]
    context, at = world.node(B).context, world.machines[B].clock(world.now)
    assert f"the last move to {A} did not last" in explain(context, GROUPWARE, at).text


def test_application_that_starts_nowhere_moves_less_and_less_often():
    world = start(service(failure_timeout_ms=MINUTE))
    fail_on(world, A, B, responds=False)
    world.run(10 * MINUTE)
    assert [round((b - a) / MINUTE) for a, b in pairwise(times_of(world, "failing-over"))] == [1, 1, 2, 4]


def test_host_that_crashes_after_switchback_does_not_get_hierarchy_back_at_once():
    world = start(service(switchback=Switchback.AUTOMATIC))
    for returns in (True, False):
        world.power_off(A)
        assert serves(world, B, 2 * MINUTE)
        world.boot(A)
        assert serves(world, A) is returns


def test_failed_nodes_take_over_from_last_healthy_one():
    world = start(service(nodes=(A, B, C)))
    fail_on(world, A, B, responds=False)
    assert serves(world, C)
    world.kits.applications.heal()
    world.power_off(C)
    assert serves(world, A)


def test_second_failed_resource_is_retried_after_first_heals():
    resources = tuple(replace(spec, depends_on=(), failover=False) for spec in chain(CYDE, CYSS))
    world = start(groupware(resources=resources))
    fail_on(world, A, responds=True)
    world.run(45_000)
    fail_on(world, A, responds=False, tag=CYSS)
    world.run(11_000)
    world.kits.applications.heal()
    assert serves(world, A)


def test_running_application_is_restarted_less_often():
    world = start(with_resource(service(), CYDE, failover=False))
    fail_on(world, A, responds=True)
    world.run(6 * MINUTE)
    # Each attempt itself takes 30 s.
    assert [(b - a) // 10_000 for a, b in pairwise(start_times(world, Action.RECOVER))] == [6, 9, 15]


def test_switchover_with_failed_stop_restarts_in_place_and_can_be_repeated():
    world = start(service())
    block_removal(world)
    world.command(A, bring_in_service(B))
    world.run(1_000)
    assert (world.in_service(GROUPWARE), owners(world), world.fenced) == ([A], [A], [])
    assert times_of(world, "move-aborted")
    world.script.clear()
    world.command(A, bring_in_service(B))
    assert serves(world, B)


def test_abort_waits_for_other_stop_actions():
    world = start(groupware(resources=(*chain(FS), *chain(CYDE))))
    block_removal(world)
    world.script.always(A, CYDE, Action.REMOVE, ScriptedResult(takes_ms=5_000))
    began = world.now
    world.command(A, bring_in_service(B))
    world.run(6_000)
    assert times_of(world, "move-aborted") == [began + 5_000]


def test_switchover_self_fences_if_stop_action_cannot_be_killed():
    world = start(service())
    world.kits.unkillable.add(FS)
    block_removal(world)
    world.command(A, bring_in_service(B))
    assert serves(world, B)
    assert world.fenced == [A]


def test_failover_that_operator_redirects_still_self_fences():
    world = start(service())
    block_removal(world, result=replace(FAILS, takes_ms=5_000))
    fail_on(world, A, responds=False)
    assert world.run_until(lambda: bool(times_of(world, "failing-over")), MINUTE)
    world.command(A, bring_in_service(B))
    assert serves(world, B)
    assert not times_of(world, "move-aborted")


def test_aborted_maintenance_move_waits_unless_requested_again():
    world = start(service())
    block_removal(world)
    command = Maintain(word=Maintenance(node=A, moves=True, until_ms=world.now + 60 * MINUTE))
    world.command(A, command)
    world.run(2 * MINUTE)
    assert len(times_of(world, "move-aborted")) == 1
    world.script.clear()
    world.command(A, command)
    assert serves(world, B)


def failed_stop():
    world = start(service())
    block_removal(world)
    world.command(A, take_out_of_service())
    world.run(2 * MINUTE)
    assert (world.fenced, world.machines[A].occupied) == ([], {FS})
    assert resource_state(world, A, FS) is ResourceState.OSF
    assert len(notices_of_kind(world, Kind.NOWHERE_TO_GO)) == 1
    return world


def test_failed_stop_finishes_when_obstacle_is_gone():
    world = failed_stop()
    world.script.clear()
    world.run(MINUTE)
    assert not world.occupied(GROUPWARE)
    assert world.node(B).context.authority.register(GROUPWARE).held


def test_failed_stop_is_undone_by_start():
    world = failed_stop()
    world.command(B, bring_in_service())
    assert serves(world, A)


def test_failed_stop_self_fences_at_shutdown():
    world = failed_stop()
    world.depart(A)
    world.run(2_000)
    assert world.fenced == [A]


def left_failed():
    world = start(with_resource(service(), CYDE, local_recovery=False, failover=False, notify_only=True))
    world.break_resource(A, CYDE)
    world.run(2 * MINUTE)
    assert len(notices_of_kind(world, Kind.RESOURCE_FAILED)) == 1
    return world


def test_notify_only_resource_stays_stopped_after_agent_restart_and_maintenance():
    world = left_failed()
    world.stop(A)
    world.run(5_000)
    world.start(A)
    world.run(MINUTE)
    world.command(
        A, Maintain(word=Maintenance(hierarchy=GROUPWARE, since_ms=world.now, until_ms=world.now + 5_000))
    )
    world.run(2 * MINUTE)
    assert world.machines[A].working == {FS, IP}
    assert resource_state(world, A, CYDE) is ResourceState.OSF


@pytest.mark.parametrize(
    "command",
    [None, recover(), bring_in_service(), AskKit(hierarchy=GROUPWARE, tag=CYDE, node=None, verb="start")],
)
def test_notify_only_resource_is_healthy_after_operator_starts_it(command):
    world = left_failed()
    if command is None:
        world.machines[A].working.add(CYDE)
    else:
        world.command(B, command)
    world.run(11_000)
    assert resource_state(world, A, CYDE) is ResourceState.ISP


def restart_agent(world):
    world.stop(A)
    world.run(3_000)
    world.start(A)


def maintain(world, ms, **subject):
    world.command(A, Maintain(word=Maintenance(since_ms=world.now, until_ms=world.now + ms, **subject)))


def degraded(**settings):
    world = start(service(**settings))
    fail_on(world, A, B, responds=True)
    world.run(3 * MINUTE)
    return world


def test_degraded_hierarchy_keeps_address_after_agent_restart():
    world = degraded(failure_timeout_ms=MINUTE)
    restart_agent(world)
    world.run(3 * MINUTE)
    assert world.in_service(GROUPWARE) == [A]


def test_last_node_starts_address_above_errors():
    world = start(service())
    world.power_off(A)
    fail_on(world, B, responds=True)
    assert serves(world, B, 2 * MINUTE)


@pytest.mark.parametrize("change", ["time", "reboot", "crash"])
def test_degraded_hierarchy_tries_repaired_standby(change):
    world = degraded(failure_timeout_ms=MINUTE // 2 if change == "time" else 10 * MINUTE)
    world.kits.applications.heal()
    fail_on(world, A, responds=change != "crash")
    if change == "reboot":
        world.power_off(B)
        world.run(MINUTE)
        world.boot(B)
    assert serves(world, B, 6 * MINUTE if change == "time" else MINUTE)


def test_owner_is_not_taken_for_healthy_before_its_first_check():
    world = start(with_resource(service(), CYDE, check_interval_ms=2 * MINUTE, local_recovery=False))
    for node in (A, B):
        world.script.always(node, CYDE, Action.CHECK, FAILS)
    world.run(9 * MINUTE)
    assert owners(world) == [A, B]


def test_failed_stop_for_maintenance_is_undone_when_maintenance_ends():
    world = start(service())
    block_removal(world)
    maintain(world, MINUTE, hierarchy=GROUPWARE, stops=True)
    world.run(MINUTE - 1_000)
    assert not world.in_service(GROUPWARE)
    world.command(A, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=0)))
    assert serves(world, A)


def test_failed_stop_is_not_repeated_in_maintenance():
    world = failed_stop()
    maintain(world, 10 * MINUTE, hierarchy=GROUPWARE)
    seen = len(world.actions)
    world.run(MINUTE)
    assert not world.actions[seen:]


def test_maintenance_move_is_aborted_after_agent_restart_too():
    world = start(service())
    world.script.always(A, CYDE, Action.CHECK, ScriptedResult(takes_ms=7_000))
    block_removal(world)
    maintain(world, 60 * MINUTE, node=A, moves=True)
    world.run(MINUTE)
    restart_agent(world)
    world.run(MINUTE)
    assert (world.in_service(GROUPWARE), world.fenced) == ([A], [])


def boot_standby_with(world, *tags):
    world.power_off(B)
    world.run(MINUTE)
    world.boot(B)
    world.start_by_hand(B, *tags)
    world.run(MINUTE)


def test_standby_that_could_not_stop_resource_becomes_eligible_again():
    world = start(service())
    block_removal(world, B)
    boot_standby_with(world, FS)
    assert ineligibility(world, B)
    world.script.clear()
    world.run(MINUTE)
    assert not ineligibility(world, B)


def test_booting_standby_stops_script_before_its_mounted_filesystem():
    spec = with_resource(service(), FS, kit="filesystem", probe_interval_ms=30_000)
    world = start(with_resource(spec, CYDE, untrusted_check=True, probed_on_demand=True))
    boot_standby_with(world, FS, CYDE)
    assert [action.tag for _, _, action in world.actions if action.action is Action.REMOVE] == [CYDE, FS]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_restarted_agent_finishes_stop_unless_it_was_cancelled(is_cancelled):
    world = start(service())
    world.script.always(A, CYDE, Action.REMOVE, ScriptedResult(takes_ms=8_000))
    world.command(A, take_out_of_service())
    if is_cancelled:
        world.command(A, bring_in_service())
    world.run(2_000)
    world.crash(A)
    world.start(A)
    world.run(MINUTE)
    assert (world.occupied(GROUPWARE), world.fenced) == ([A] if is_cancelled else [], [])


def test_new_errors_on_owner_try_node_that_responded_earlier():
    world = start(service())
    fail_on(world, A, responds=True)
    world.run(3 * MINUTE)
    world.kits.applications.heal()
    fail_on(world, B, responds=True)
    world.run(2 * MINUTE)
    assert owners(world) == [A, B, A]
    assert resource_state(world, A, CYDE) is ResourceState.ISP


def test_restart_of_notify_only_resource_with_errors_keeps_address():
    world = start(with_resource(service(), CYDE, local_recovery=False, failover=False, notify_only=True))
    fail_on(world, A, responds=True)
    for command in (take_out_of_service(), bring_in_service(A)):
        world.run(11_000)
        world.command(A, command)
    world.run(2_000)
    assert IP in world.machines[A].working
