"""Tests of the rollback of planned moves, and of the check that precedes an automatic switchback."""

from dataclasses import replace

from agent.cli.show.timeline import timelines_page
from agent.core.enums import Action, Switchback
from agent.core.events import RollbackAssessed, SwitchbackCleared
from agent.core.ids import NodeId
from agent.core.model import Hierarchy, Limits
from agent.core.policy.moves.rollback import EARLY_TIMEOUT_MS
from agent.health.history.timeline import Releases, timelines
from agent.server.views.events import event_view
from agent.storage.notice_log import LoggedNotice
from tests.core.reference import CYDE, GROUPWARE, IP, A, B, bring_in_service, groupware, running
from tests.simulated.script import FAILS, UNANSWERED, ScriptedResult
from tests.simulated.world import World

RESTORE_MS = 20_000


def with_short_timeout(spec: Hierarchy) -> Hierarchy:
    limits = Limits(restore_ms=RESTORE_MS)
    return replace(spec, resources=tuple(replace(resource, limits=limits) for resource in spec.resources))


def restores_on(world: World, node: NodeId) -> int:
    return sum(at == node and start.action is Action.RESTORE for _, at, start in world.actions)


def test_switchover_rolls_back_after_restore_timeout_without_result() -> None:
    world = running(with_short_timeout(groupware()))
    world.script.always(B, IP, Action.RESTORE, UNANSWERED)
    world.command(A, bring_in_service(B))
    world.run(RESTORE_MS - 1_000)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    assert world.occupied(GROUPWARE) == [A]
    assert any("Rolling back" in notice.text for _, _, notice in world.notices)


def test_timeline_shows_return_after_failed_start_as_rollback() -> None:
    world = running(groupware())
    world.script.always(B, IP, Action.RESTORE, FAILS)
    world.command(A, bring_in_service(B))
    world.run(10_000)
    events = [
        event_view(LoggedNotice(0, at / 1_000, node, notice), with_output=True)
        for at, node, notice in world.notices
    ]
    back, first = timelines([event for event in events if event.node == A], 2, Releases(events))
    assert (back.rollback, first.rollback) == (True, False)
    heading = timelines_page([back], width=100, bar="#")[0]
    assert "Rollback of groupware to db-01" in repr(heading)


def stalled_move(spec: Hierarchy) -> World:
    world = running(spec)
    world.script.always(B, IP, Action.RESTORE, UNANSWERED)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: restores_on(world, B) > 0, within_ms=10_000)
    return world


def assess(world: World, helps: bool | None) -> None:
    host = world.machines[B]
    assert host.agent is not None
    world.step(host, host.agent, RollbackAssessed(host.clock(world.now), GROUPWARE, helps))


def test_switchover_rolls_back_early_if_only_previous_owner_has_access() -> None:
    world = stalled_move(groupware())
    assess(world, helps=True)
    world.run(EARLY_TIMEOUT_MS - 1_000)
    assert world.occupied(GROUPWARE) == [B]
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_rollback_is_not_delayed_by_slow_attempts() -> None:
    world = running(with_short_timeout(groupware()))
    world.script.always(B, IP, Action.RESTORE, replace(UNANSWERED, takes_ms=17_000))
    world.command(A, bring_in_service(B))
    world.run(18_500)
    assess(world, helps=True)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    assert any("no result within 20 s" in notice.text for _, _, notice in world.notices)


def test_switchover_is_not_rolled_back_while_previous_owner_has_no_access() -> None:
    world = stalled_move(with_short_timeout(groupware()))
    assess(world, helps=False)
    world.run(3 * RESTORE_MS)
    assert world.occupied(GROUPWARE) == [B]
    assess(world, helps=None)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=10_000)


def test_rollback_is_not_rolled_back() -> None:
    world = running(with_short_timeout(replace(groupware(), failure_timeout_ms=5_000)))
    for node in (A, B):
        world.script.always(node, IP, Action.RESTORE, UNANSWERED)
    world.command(A, bring_in_service(B))
    world.run(2 * RESTORE_MS)
    attempts = restores_on(world, B)
    world.run(4 * RESTORE_MS)
    assert (world.occupied(GROUPWARE), restores_on(world, B)) == ([A], attempts)


def test_failover_is_not_rolled_back_when_former_owner_is_eligible_again() -> None:
    world = running(with_short_timeout(replace(groupware(), failure_timeout_ms=5_000)))
    world.script.always(B, IP, Action.RESTORE, UNANSWERED)
    world.script.once(A, CYDE, Action.RECOVER, FAILS)
    world.break_resource(A, CYDE)
    world.run(5 * RESTORE_MS)
    assert world.occupied(GROUPWARE) == [B]


def test_target_keeps_retrying_if_previous_owner_is_lost() -> None:
    world = running(with_short_timeout(groupware()))
    world.script.always(B, IP, Action.RESTORE, UNANSWERED)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    world.power_off(A)
    world.run(3 * RESTORE_MS)
    assert world.occupied(GROUPWARE) == [B]


def test_restore_that_reports_progress_is_not_rolled_back() -> None:
    world = running(with_short_timeout(groupware()))
    world.script.once(B, CYDE, Action.RESTORE, UNANSWERED)
    world.script.always(B, CYDE, Action.RESTORE, ScriptedResult(takes_ms=3 * RESTORE_MS, progress=True))
    world.command(A, bring_in_service(B))
    world.run(4 * RESTORE_MS)
    assert world.in_service(GROUPWARE) == [B]


def test_switchback_waits_until_its_target_is_cleared() -> None:
    world = running(groupware(switchback=Switchback.AUTOMATIC, switchback_after_ms=5_000))
    host = world.machines[B]

    def clear(*nodes: NodeId) -> None:
        assert host.agent is not None
        world.step(host, host.agent, SwitchbackCleared(host.clock(world.now), GROUPWARE, nodes))

    clear()
    world.command(A, bring_in_service(B))
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [B]
    clear(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=1_000)
