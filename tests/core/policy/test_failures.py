"""Tests of failures that local recovery cannot fix: failover, retries with backoff, forced removal and
fencing.
"""

import itertools

from agent.core.effects import Kind
from agent.core.enums import Action, ResourceState
from agent.core.events import Suspected
from agent.core.messages import MAX_REASON_LENGTH, shorten_reason
from agent.core.model import Heartbeat
from agent.core.text.ineligibility import describe_briefly
from agent.core.text.phrases import message
from tests.core.queries import ineligibility, notices_of_kind, resource_state, start_times
from tests.core.reference import (
    CYDE,
    CYSS,
    FS,
    GROUPWARE,
    ROUTE,
    A,
    B,
    bring_in_service,
    cluster,
    groupware,
    recover,
    running,
    take_out_of_service,
    with_resource,
)
from tests.simulated.script import (
    ACCEPTED,
    DRIFTED,
    FAILS,
    HANGS,
    NOT_SHOWN,
    UNANSWERED,
    WORKS,
    ScriptedResult,
)
from tests.simulated.world import World


def test_long_reason_keeps_the_command_after_its_quotation() -> None:
    text = describe_briefly(message("unfit-force-quorum", why="no quorum " * 30, command="kage quorum force"))
    assert len(text) <= MAX_REASON_LENGTH
    assert text.startswith("no quorum no quorum")
    assert text.endswith("run: kage quorum force")


def test_long_reason_is_cut_only_at_its_end_between_words() -> None:
    why = "the role is not authorized to do this " * 8
    shortened = shorten_reason(why)
    assert len(shortened) <= MAX_REASON_LENGTH
    assert shortened.endswith(" …")
    assert why.startswith(shortened.removesuffix("…"))
    assert shorten_reason(why[:MAX_REASON_LENGTH]) == why[:MAX_REASON_LENGTH]
    assert len(shorten_reason("x" * 300)) == MAX_REASON_LENGTH


def test_restore_with_unknown_result_is_retried_at_least_every_5_s() -> None:
    world = World(cluster())
    world.script.always(A, ROUTE, Action.RESTORE, UNANSWERED)
    world.start()
    world.run(300_000)
    tries = start_times(world, Action.RESTORE, tag=ROUTE)
    gaps = [later - earlier for earlier, later in itertools.pairwise(tries)]
    assert gaps == sorted(gaps)
    assert gaps[0] < 2_000
    assert max(gaps) < 5_000
    assert world.occupied(GROUPWARE) == [A]
    assert len(notices_of_kind(world, Kind.RESOURCE_UNKNOWN)) == 1
    world.script.clear()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_accepted_but_invisible_restore_is_in_service_and_reasserted() -> None:
    """EC2 may show a new route only after 20 s. That is no failure, and dependent resources do not wait for
    it.
    """
    world = World(cluster(with_resource(groupware(), ROUTE, reasserts=True)))
    shown = (Action.RESTORE, ACCEPTED), (Action.REASSERT, ACCEPTED), (Action.CHECK, NOT_SHOWN)
    for action, turn in shown:
        world.script.always(A, ROUTE, action, turn)
    world.script.once(A, ROUTE, Action.CHECK, WORKS)  # The result of the initial probe.
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    (alarm,) = notices_of_kind(world, Kind.RESOURCE_UNKNOWN)
    assert "not shown yet" in alarm.text
    checks, said = (len(start_times(world, each, tag=ROUTE)) for each in (Action.CHECK, Action.REASSERT))
    world.run(60_000)
    more = len(start_times(world, Action.CHECK, tag=ROUTE)) - checks
    assert len(start_times(world, Action.REASSERT, tag=ROUTE)) - said >= more > 1
    world.script.clear()
    world.run(20_000)
    assert resource_state(world, A, ROUTE) is ResourceState.ISP
    assert not notices_of_kind(world, Kind.RESOURCE_FAILED)
    assert len(notices_of_kind(world, Kind.RESOURCE_RECOVERED)) == 1
    assert world.in_service(GROUPWARE) == [A]


def _run_with_endless_drift(*, repair: ScriptedResult = WORKS, local_recovery: bool = True) -> World:
    world = World(cluster(with_resource(groupware(), ROUTE, local_recovery=local_recovery)))
    world.start()
    world.run(5_000)
    world.script.always(A, ROUTE, Action.CHECK, DRIFTED)
    for action in (Action.REASSERT, Action.RECOVER):
        world.script.always(A, ROUTE, action, repair)
    world.run(200_000)
    return world


def test_recurring_drift_is_repaired_without_exhausting_local_recoveries() -> None:
    world = _run_with_endless_drift()
    assert len(start_times(world, Action.REASSERT, tag=ROUTE)) > 5
    assert len(start_times(world, Action.RESTORE, tag=CYSS)) == 1


def test_drift_that_cannot_be_repaired_raises_one_alarm_and_moves_nothing() -> None:
    world = _run_with_endless_drift(repair=ACCEPTED)
    assert len(notices_of_kind(world, Kind.RESOURCE_FAILED)) == 1
    assert world.in_service(GROUPWARE) == [A]


def test_drift_fails_over_if_repair_finds_local_fault() -> None:
    assert _run_with_endless_drift(repair=FAILS).in_service(GROUPWARE) == [B]


def test_drift_is_not_repaired_without_local_recovery() -> None:
    world = _run_with_endless_drift(local_recovery=False)
    assert not start_times(world, Action.REASSERT, tag=ROUTE)
    assert world.in_service(GROUPWARE) == [B]


def test_failed_restore_is_rolled_back_and_fails_over() -> None:
    world = World(cluster())
    world.script.always(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert world.occupied(GROUPWARE) == [B]
    assert resource_state(world, A, CYSS) is ResourceState.OSF
    assert resource_state(world, A, FS) is ResourceState.OSU


def test_failed_node_is_not_retried_before_failure_timeout() -> None:
    world = World(cluster(groupware(failure_timeout_ms=100_000)))
    world.script.always(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    tried = len(start_times(world, Action.RESTORE, tag=CYSS))
    world.script.always(B, CYSS, Action.RECOVER, FAILS)
    world.break_resource(B, CYSS)
    world.run(80_000)  # db-02 has no node to fail over to.
    assert len(start_times(world, Action.RESTORE, tag=CYSS)) == tried
    assert world.occupied(GROUPWARE) == [B]


def test_failed_node_is_eligible_again_after_failure_timeout() -> None:
    world = World(cluster(groupware(failure_timeout_ms=100_000)))
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.script.always(B, CYSS, Action.RECOVER, FAILS)
    world.break_resource(B, CYSS)
    world.run(110_000)
    assert world.in_service(GROUPWARE) == [A]
    assert notices_of_kind(world, Kind.FAILURES_CLEARED)


def test_failure_record_survives_agent_restart() -> None:
    world = World(cluster())
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.crash(A)
    world.start(A)
    world.run(2_000)
    assert "cyss_cbgrn failed on db-01" in ineligibility(world, A)


def test_recover_command_clears_failures_immediately() -> None:
    world = World(cluster())
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.command(A, recover(CYSS))
    world.run(100)
    assert ineligibility(world, A) == ""
    assert resource_state(world, A, CYSS) is ResourceState.OSU


def test_failed_dependency_is_recovered_before_its_dependent() -> None:
    """The scheduler's check fails first. Recovering it without its database would fail and cause a
    failover.
    """
    seldom = with_resource(groupware(), CYDE, check_interval_ms=3_600_000)
    world = World(cluster(seldom))
    world.start()
    world.run(5_000)
    world.break_resource(A, CYDE)
    world.break_resource(A, CYSS)
    world.run(10_000)
    repairs = [start.tag for _, _, start in world.actions if start.action is Action.RECOVER]
    assert repairs == [CYDE, CYSS]
    assert world.in_service(GROUPWARE) == [A]


def test_hierarchy_failing_everywhere_retries_on_last_node_every_30_s() -> None:
    world = World(cluster(groupware(failure_timeout_ms=3_600_000)))
    for node in (A, B):
        world.script.always(node, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(200_000)
    tries = start_times(world, Action.RESTORE, B, CYSS)
    assert (
        len(start_times(world, Action.RESTORE, A, CYSS)) == 1
    )  # The hierarchy does not move back and forth.
    assert [(later - earlier) // 1_000 for earlier, later in itertools.pairwise(tries)] == [30] * 6
    assert len(notices_of_kind(world, Kind.RESOURCE_FAILED, B)) == 3
    world.script.clear()
    world.run(31_000)
    assert world.in_service(GROUPWARE) == [B]


def test_failure_is_retried_locally_when_failover_is_disabled() -> None:
    world = running(with_resource(groupware(), CYDE, failover=False))
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == [A]
    assert "failover is disabled" in notices_of_kind(world, Kind.NOWHERE_TO_GO)[0].text
    world.script.clear()
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A]


def test_missing_failover_target_alarms_less_often_than_it_retries() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(200_000)
    alarms, tries = notices_of_kind(world, Kind.NOWHERE_TO_GO), start_times(world, Action.RECOVER, tag=CYDE)
    assert (len(alarms), len(tries)) == (3, 7)


def test_resource_without_local_recovery_is_restored_if_no_target_exists() -> None:
    world = running(with_resource(groupware(), CYDE, local_recovery=False))
    world.power_off(B)
    world.break_resource(A, CYDE)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [A]
    assert not start_times(world, Action.RECOVER)


def test_failed_hierarchy_fails_over_once_peer_becomes_eligible() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == [A]
    world.boot(B)
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


def test_failed_remove_escalates_to_force_remove() -> None:
    world = running()
    world.script.always(A, FS, Action.REMOVE, FAILS)
    world.command(A, bring_in_service(B))
    world.run(5_000)
    assert start_times(world, Action.FORCE_REMOVE, tag=FS)
    assert world.in_service(GROUPWARE) == [B]
    assert not world.fenced


def test_failed_force_remove_self_fences_and_standby_takes_over() -> None:
    world = running()
    world.script.always(A, FS, Action.REMOVE, HANGS)
    world.script.always(A, FS, Action.FORCE_REMOVE, FAILS)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE, killed=True)
    world.run(120_000 + 10_000)
    assert world.fenced == [A]
    assert world.in_service(GROUPWARE) == [B]


def test_self_fencing_node_rejects_out_of_service_command() -> None:
    world = running()
    setattr(world, "power_off", lambda _name: None)  # noqa: B010 (keeps the self-fence from taking effect)
    for action in (Action.REMOVE, Action.FORCE_REMOVE):
        world.script.always(A, CYSS, action, FAILS)
    world.depart(A)
    world.run(1_000)
    asked = world.command(A, take_out_of_service())
    assert not world.answers[asked].accepted
    assert "that node is self-fencing" in world.answers[asked].text


def test_retry_backoff_resets_after_one_healthy_hour() -> None:
    rarely = Heartbeat(interval_ms=10_000, dead_after_ms=60_000)
    world = World(cluster(groupware(nodes=(A,)), heartbeat=rarely, startup_grace_ms=1_000))
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=30_000)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(200_000)
    assert len(notices_of_kind(world, Kind.NOWHERE_TO_GO)) == 3
    world.script.clear()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=700_000)
    world.run(3_700_000)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(200_000)
    assert len(notices_of_kind(world, Kind.NOWHERE_TO_GO)) == 6


def test_last_surviving_node_takes_over_despite_earlier_failure() -> None:
    world = running()
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [B]
    world.power_off(B)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A], "no need to wait until failure_timeout is over"


def test_suspected_resource_is_checked_immediately_on_owner() -> None:
    world = running()
    checks = len(start_times(world, Action.CHECK, tag=CYDE))
    for node in (A, B):
        machine = world.machines[node]
        assert machine.agent is not None
        world.step(machine, machine.agent, Suspected(machine.clock(world.now), CYDE))
    assert len(start_times(world, Action.CHECK, tag=CYDE)) == checks + 1
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [A], "it works"
    assert not notices_of_kind(world, Kind.RESOURCE_FAILED)
