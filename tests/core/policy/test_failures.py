"""What becomes of failures that can't be mended in place: the next node, slower tries, force, a fence."""

from __future__ import annotations

import itertools

from agent.core.effects import Kind
from agent.core.enums import Action, ResourceState
from agent.core.events import Suspected
from agent.core.messages import MOST_WHY, brief
from agent.core.model import Heartbeat
from tests.core.reference import (
    CYDE,
    CYSS,
    FS,
    GROUPWARE,
    ROUTE,
    A,
    B,
    bring,
    cluster,
    groupware,
    recover,
    running,
    take_out,
    with_resource,
)
from tests.core.seen import of_kind, starts, state, why_not
from tests.simulated.script import ACCEPTED, FAILS, HANGS, NOT_SHOWN, UNANSWERED, WORKS
from tests.simulated.world import World
from tests.support.messages import fields


def test_of_a_long_reason_the_first_and_the_last_words_are_told_whole() -> None:
    why = "restore exited with 1: Traceback " + 'File "start.py", line 12, in main ' * 8 + "KeyError: 'port'"
    told = brief(why)
    head, tail = told.split(" … ")
    assert len(told) <= MOST_WHY
    assert head.startswith("restore exited with 1: ")
    assert tail.endswith("KeyError: 'port'")
    assert {*head.split(), *tail.split()} <= set(why.split())
    assert brief(why[:MOST_WHY]) == why[:MOST_WHY]
    assert len(brief("x" * 300)) == MOST_WHY


def test_a_restore_that_nobody_answers_is_tried_again_and_ends_within_5_s_of_an_answer() -> None:
    world = World(cluster())
    world.script.always(A, ROUTE, Action.RESTORE, UNANSWERED)
    world.start()
    world.run(300_000)
    tries = starts(world, Action.RESTORE, tag=ROUTE)
    gaps = [later - earlier for earlier, later in itertools.pairwise(tries)]
    assert gaps == sorted(gaps)
    assert gaps[0] < 2_000
    assert max(gaps) < 5_000
    assert world.occupied(GROUPWARE) == [A]
    assert len(of_kind(world, Kind.RESOURCE_UNKNOWN)) == 1
    world.script.well()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_what_is_accepted_and_not_shown_is_in_service_and_said_again_until_it_shows() -> None:
    """A route that EC2 shows after 20 s: no failure, no move, and what rests on it doesn't wait."""
    world = World(cluster(with_resource(groupware(), ROUTE, reasserts=True)))
    shown = (Action.RESTORE, ACCEPTED), (Action.REASSERT, ACCEPTED), (Action.CHECK, NOT_SHOWN)
    for action, turn in shown:
        world.script.always(A, ROUTE, action, turn)
    world.script.once(A, ROUTE, Action.CHECK, WORKS)  # at the start: it isn't here
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]
    (alarm,) = of_kind(world, Kind.RESOURCE_UNKNOWN)
    assert "not shown yet" in alarm.text
    checks, said = (len(starts(world, each, tag=ROUTE)) for each in (Action.CHECK, Action.REASSERT))
    world.run(60_000)
    more = len(starts(world, Action.CHECK, tag=ROUTE)) - checks
    assert len(starts(world, Action.REASSERT, tag=ROUTE)) - said >= more > 1
    world.script.well()
    world.run(20_000)
    assert state(world, A, ROUTE) is ResourceState.ISP
    assert not of_kind(world, Kind.RESOURCE_FAILED)
    assert len(of_kind(world, Kind.RESOURCE_RECOVERED)) == 1
    assert world.in_service(GROUPWARE) == [A]


def test_a_restore_that_fails_is_undone_and_the_next_node_takes_it() -> None:
    world = World(cluster())
    world.script.always(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert world.occupied(GROUPWARE) == [B]
    assert state(world, A, CYSS) is ResourceState.OSF
    assert state(world, A, FS) is ResourceState.OSU


def test_a_failed_node_is_not_tried_again_before_failure_timeout() -> None:
    world = World(cluster(groupware(failure_timeout_ms=100_000)))
    world.script.always(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    tried = len(starts(world, Action.RESTORE, tag=CYSS))
    world.script.always(B, CYSS, Action.RECOVER, FAILS)
    world.breaks(B, CYSS)
    world.run(80_000)  # db-02 has nowhere to go
    assert len(starts(world, Action.RESTORE, tag=CYSS)) == tried
    assert world.occupied(GROUPWARE) == [B]


def test_once_failure_timeout_is_over_it_is_fit_again() -> None:
    world = World(cluster(groupware(failure_timeout_ms=100_000)))
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.script.always(B, CYSS, Action.RECOVER, FAILS)
    world.breaks(B, CYSS)
    world.run(110_000)
    assert world.in_service(GROUPWARE) == [A]
    assert of_kind(world, Kind.FAILURES_CLEARED)


def test_a_failure_is_remembered_over_a_restart_of_the_agent() -> None:
    world = World(cluster())
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.crash(A)
    world.start(A)
    world.run(2_000)
    assert "cyss_cbgrn failed there" in why_not(world, A)


def test_recover_forgets_failures_at_once() -> None:
    world = World(cluster())
    world.script.once(A, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(5_000)
    world.command(A, recover(CYSS))
    world.run(100)
    assert why_not(world, A) == ""
    assert state(world, A, CYSS) is ResourceState.OSU


def test_what_fails_since_something_below_it_is_gone_is_repaired_after_that() -> None:
    """The scheduler's check comes first; a repair without its database would fail, and move both."""
    seldom = with_resource(groupware(), CYDE, check_interval_ms=3_600_000)
    world = World(cluster(seldom))
    world.start()
    world.run(5_000)
    world.breaks(A, CYDE)
    world.breaks(A, CYSS)
    world.run(10_000)
    repairs = [start.tag for _, _, start in world.actions if start.action is Action.RECOVER]
    assert repairs == [CYDE, CYSS]
    assert world.in_service(GROUPWARE) == [A]


def test_if_every_node_fails_it_stays_on_the_last_and_comes_up_when_that_is_mended() -> None:
    world = World(cluster(groupware(failure_timeout_ms=3_600_000)))
    for node in (A, B):
        world.script.always(node, CYSS, Action.RESTORE, FAILS)
    world.start()
    world.run(200_000)
    tries = starts(world, Action.RESTORE, B, CYSS)
    assert len(starts(world, Action.RESTORE, A, CYSS)) == 1  # no ping-pong
    assert 2 <= len(tries) <= 6
    gaps = [later - earlier for earlier, later in itertools.pairwise(tries)]
    assert gaps == sorted(gaps)
    world.script.well()
    world.run(300_000)
    assert world.in_service(GROUPWARE) == [B]


def test_with_failover_off_a_failure_stays_where_it_is() -> None:
    world = running(with_resource(groupware(), CYDE, failover=False))
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == [A]
    assert "failover is disabled" in of_kind(world, Kind.NOWHERE_TO_GO)[0].text
    world.script.well()
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A]


def test_with_nowhere_to_go_the_alarm_is_raised_once_for_each_try() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(200_000)
    alarms, tries = of_kind(world, Kind.NOWHERE_TO_GO), starts(world, Action.RECOVER, tag=CYDE)
    assert len(alarms) == len(tries) <= 5


def test_with_nowhere_to_go_what_cannot_be_recovered_is_restored_again() -> None:
    world = running(with_resource(groupware(), CYDE, local_recovery=False))
    world.power_off(B)
    world.breaks(A, CYDE)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [A]
    assert not starts(world, Action.RECOVER)


def test_it_moves_as_soon_as_another_node_becomes_fit() -> None:
    world = running()
    world.power_off(B)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(20_000)
    assert world.occupied(GROUPWARE) == [A]
    world.boot(B)
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]


def test_a_remove_that_fails_is_forced() -> None:
    world = running()
    world.script.always(A, FS, Action.REMOVE, FAILS)
    world.command(A, bring(B))
    world.run(5_000)
    assert starts(world, Action.FORCE_REMOVE, tag=FS)
    assert world.in_service(GROUPWARE) == [B]
    assert not world.fenced


def test_a_remove_that_cannot_be_forced_fences_the_node_and_the_other_takes_over() -> None:
    world = running()
    world.script.always(A, FS, Action.REMOVE, HANGS)
    world.script.always(A, FS, Action.FORCE_REMOVE, FAILS)
    world.command(A, bring(B))
    world.run(120_000 + 10_000)
    assert world.fenced == [A]
    assert world.in_service(GROUPWARE) == [B]


def test_a_node_that_fences_itself_refuses_to_take_out_of_service() -> None:
    world = running()
    setattr(world, "power_off", lambda _name: None)  # noqa: B010 (the fence doesn't work yet)
    for action in (Action.REMOVE, Action.FORCE_REMOVE):
        world.script.always(A, CYSS, action, FAILS)
    world.command(A, bring(B))
    world.run(1_000)
    asked = world.command(A, take_out())
    assert not world.answers[asked].accepted
    assert "fences itself" in world.answers[asked].text


def test_after_an_hour_of_calm_local_tries_begin_anew() -> None:
    rarely = Heartbeat(interval_ms=10_000, dead_after_ms=60_000)
    world = World(cluster(groupware(nodes=(A,)), heartbeat=rarely, startup_grace_ms=1_000))
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=30_000)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(200_000)
    waits = [fields(each, "stays-here")["seconds"] for each in of_kind(world, Kind.NOWHERE_TO_GO)]
    assert waits[:3] == [30, 60, 120]
    world.script.well()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=700_000)
    world.run(3_700_000)
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(30_000)
    assert fields(of_kind(world, Kind.NOWHERE_TO_GO)[-1], "stays-here")["seconds"] == 30


def test_the_last_node_tries_again_whatever_failed_there_before() -> None:
    world = running()
    world.script.always(A, CYDE, Action.RECOVER, FAILS)
    world.breaks(A, CYDE)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [B]
    world.power_off(B)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A], "no need to wait until failure_timeout is over"


def test_what_is_suspected_to_have_failed_is_checked_at_once_and_only_where_it_should_run() -> None:
    world = running()
    checks = len(starts(world, Action.CHECK, tag=CYDE))
    for node in (A, B):
        machine = world.machines[node]
        assert machine.agent is not None
        world.step(machine, machine.agent, Suspected(machine.clock(world.now), CYDE))
    assert len(starts(world, Action.CHECK, tag=CYDE)) == checks + 1
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [A], "it works"
    assert not of_kind(world, Kind.RESOURCE_FAILED)
