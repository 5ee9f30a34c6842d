"""Tests that a node that is being emptied remains the way back until its hierarchies run elsewhere."""

from dataclasses import replace

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, OnShutdown
from agent.core.ids import HierarchyId, Tag
from agent.core.messages import Maintain, Maintenance
from agent.core.model import Hierarchy
from tests.core.queries import notices_of_kind
from tests.core.reference import (
    CYDE,
    GROUPWARE,
    IP,
    A,
    B,
    C,
    bring_in_service,
    chain,
    groupware,
    running,
    with_resource,
)
from tests.core.replicated import running_mirror
from tests.simulated.script import FAILS, ScriptedResult
from tests.simulated.world import World

WEB, NGINX = HierarchyId("web"), Tag("nginx")
FAILS_LATE = replace(FAILS, takes_ms=8_000)


def web(**settings) -> Hierarchy:
    return Hierarchy(name=WEB, resources=chain(NGINX), **{"nodes": (A, B), **settings})


def leave(world: World) -> None:
    world.depart(A, revocable=True)


def evacuate(world: World, lasts_ms: int = 3_600_000) -> None:
    until_ms = world.now + lasts_ms if lasts_ms else 0
    world.command(A, Maintain(word=Maintenance(node=A, since_ms=world.now, until_ms=until_ms, moves=True)))


def is_eligible(world: World, name: HierarchyId = GROUPWARE) -> bool:
    return world.node(B).context.peer_report(A, name).eligible


def break_stop(world: World, tag: Tag) -> None:
    for action in (Action.REMOVE, Action.FORCE_REMOVE):
        world.script.always(A, tag, action, FAILS)


each_command = pytest.mark.parametrize("empty", [leave, evacuate])


@each_command
def test_node_is_eligible_until_target_runs_hierarchy(empty) -> None:
    world = running()
    world.script.once(B, IP, Action.RESTORE, ScriptedResult(takes_ms=5_000))
    empty(world)
    world.run(4_000)
    assert (world.occupied(GROUPWARE), is_eligible(world)) == ([B], True)
    world.run(4_000)
    assert (world.in_service(GROUPWARE), is_eligible(world)) == ([B], False)


@each_command
@pytest.mark.parametrize("start", [running, running_mirror])
def test_failed_start_is_rolled_back(empty, start) -> None:
    world = start()
    world.script.always(B, IP, Action.RESTORE, FAILS)
    empty(world)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    assert not world.node(A).state.departing


@each_command
def test_each_standby_is_tried_once_although_failures_expire(empty) -> None:
    world = running(groupware(nodes=(A, B, C), failure_timeout_ms=6_000), nodes=(A, B, C))
    for node in (B, C):
        world.script.always(node, IP, Action.RESTORE, FAILS_LATE)
    empty(world)
    world.run(2_000)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=30_000)
    tried = [node for _, node, start in world.actions if (start.tag, start.action) == (IP, Action.RESTORE)]
    assert tried == [A, B, C, A]


def test_failed_move_revokes_leave_but_not_the_other_moves() -> None:
    world = running(groupware(), web())
    world.script.always(B, IP, Action.RESTORE, FAILS)
    leave(world)
    world.run(10_000)
    assert (world.in_service(GROUPWARE), world.in_service(WEB)) == ([A], [B])
    assert is_eligible(world, WEB)
    assert len(notices_of_kind(world, Kind.LEAVE_REVOKED, A)) == 1


@pytest.mark.parametrize("stop_ms", [10, 9_000])
@pytest.mark.parametrize("cause", ["no standby", "on_shutdown", "maintenance"])
def test_revoked_leave_restarts_what_it_only_stopped(cause: str, stop_ms: int) -> None:
    settings = {"no standby": {"nodes": (A,)}, "on_shutdown": {"on_shutdown": OnShutdown.STOP}}
    world = running(groupware(), web(**settings.get(cause, {})))
    if cause == "maintenance":
        world.command(A, Maintain(word=Maintenance(hierarchy=WEB, until_ms=world.now + 3_600_000)))
    world.script.once(A, NGINX, Action.REMOVE, ScriptedResult(takes_ms=stop_ms))
    world.script.always(B, IP, Action.RESTORE, replace(FAILS, takes_ms=2_000))
    leave(world)
    world.run(15_000)
    assert (world.in_service(GROUPWARE), world.in_service(WEB)) == ([A], [A])


def test_leave_stops_hierarchy_without_standby() -> None:
    world = running(groupware(), web(nodes=(A,)))
    leave(world)
    world.run(10_000)
    assert (world.in_service(GROUPWARE), world.occupied(WEB)) == ([B], [])


@pytest.mark.parametrize("nodes", [(A, B), (A,)])
def test_failed_stop_aborts_leave(nodes) -> None:
    world = running(groupware(nodes=nodes))
    break_stop(world, CYDE)
    leave(world)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    assert not notices_of_kind(world, Kind.FENCING_MYSELF, A)
    assert not world.node(A).state.departing


def test_leave_is_revoked_if_target_is_lost_during_stop() -> None:
    world = running()
    world.script.once(A, CYDE, Action.REMOVE, ScriptedResult(takes_ms=10_000))
    leave(world)
    world.power_off(B)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [A]


def test_shutdown_during_leave_self_fences_after_failed_stop() -> None:
    world = running()
    break_stop(world, CYDE)
    leave(world)
    world.depart(A)
    leave(world)  # A later command does not make the shutdown revocable.
    world.run(10_000)
    assert notices_of_kind(world, Kind.FENCING_MYSELF, A)


@each_command
def test_shutdown_during_handover_prevents_rollback(empty) -> None:
    world = running()
    world.script.always(B, IP, Action.RESTORE, FAILS_LATE)
    empty(world)
    world.run(3_000)
    world.depart(A)
    world.run(15_000)
    assert world.occupied(GROUPWARE) == [B]


@each_command
def test_restarted_agent_takes_hierarchy_back(empty) -> None:
    world = running()
    world.script.always(B, IP, Action.RESTORE, FAILS_LATE)
    empty(world)
    world.run(3_000)
    world.crash(A)
    world.start(A)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [A]


def test_restarted_agent_in_maintenance_does_not_resume_finished_handover() -> None:
    world = running()
    evacuate(world)
    world.run(5_000)
    world.crash(A)
    world.power_off(B)
    world.start(A)
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []


def test_end_of_maintenance_during_handover_keeps_rollback() -> None:
    world = running(groupware(nodes=(A, B, C)), nodes=(A, B, C))
    world.script.always(B, IP, Action.RESTORE, FAILS_LATE)
    evacuate(world)
    world.run(3_000)
    evacuate(world, lasts_ms=0)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [A]


def test_handover_ends_if_target_waits_for_hierarchy_that_stays_down() -> None:
    world = running(groupware(on_shutdown=OnShutdown.STOP), web(waits_for=(GROUPWARE,)))
    leave(world)
    world.run(10_000)
    assert world.node(B).context.authority.register(WEB).owner == B
    assert not is_eligible(world, WEB)


def test_handover_ends_if_only_optional_resource_fails_on_target() -> None:
    world = running(with_resource(groupware(), IP, failover=False))
    world.script.always(B, IP, Action.RESTORE, FAILS)
    evacuate(world)
    world.run(10_000)
    assert (world.occupied(GROUPWARE), is_eligible(world)) == ([B], False)


@each_command
def test_hierarchy_that_waits_for_returned_one_is_rolled_back_too(empty) -> None:
    world = running(groupware(), web(waits_for=(GROUPWARE,)))
    for tag in (IP, NGINX):
        world.script.always(B, tag, Action.RESTORE, FAILS)
    empty(world)
    world.run(15_000)
    assert (world.in_service(GROUPWARE), world.in_service(WEB)) == ([A], [A])


def test_finished_leave_is_not_revoked_by_later_move() -> None:
    world = running(groupware(on_shutdown=OnShutdown.STOP))
    leave(world)
    world.run(5_000)
    world.script.always(B, IP, Action.RESTORE, FAILS)
    world.command(B, bring_in_service(B))
    world.run(10_000)
    assert (world.occupied(GROUPWARE), world.node(A).state.departing) == ([B], True)
