"""Tests of a hierarchy that is already running while a required fencing is still outstanding.

It must be monitored, and must not be stopped for a restart or move whose start would wait for that fencing.
Only an owner that was serving before fencing became required may start its resources.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from agent.core.effects import Kind
from agent.core.enums import Action, Fencing, Outcome, Quorum, Reason, Switchback
from agent.core.events import RestartRequested
from agent.core.ids import Tag
from agent.core.messages import AskKit, BringInService, Maintain, Maintenance, Restart
from agent.core.model import Hierarchy
from tests.core.queries import notices_of_kind, start_times
from tests.core.reference import (
    CHAIN,
    CYDE,
    FS,
    GROUPWARE,
    IP,
    ROUTE,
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
from tests.simulated.script import DRIFTED, HANGS, UNANSWERED, ScriptedResult
from tests.simulated.world import World

MINUTE_MS = 60_000
ON_THREE = groupware(nodes=(A, B, C))


def running_with_fencing_outstanding(
    hierarchy: Hierarchy, first_check: ScriptedResult | None = None
) -> World:
    """Return a cluster in which db-02 took over from the unfenceable db-01 before fencing became required."""
    world = running(hierarchy, quorum=Quorum.MAJORITY, nodes=(A, B, C), fencing=Fencing.BESIDE)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    for node in (C, B):
        world.stop(node)
        world.run(1_000)
        world.machines[node].cluster = replace(world.cluster, fencing=Fencing.REQUIRED)
        if first_check is not None and node == B:
            world.script.once(B, FS, Action.CHECK, first_check)
        world.start(node)
        world.run(40_000)
    return world


def test_restart_is_not_started_while_fencing_is_outstanding() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    owner, removed = world.machines[B], start_times(world, Action.REMOVE, B)
    world.step(owner, owner.agent, RestartRequested(owner.clock(world.now), GROUPWARE, "it is slow"))
    world.run(MINUTE_MS)
    assert world.in_service(GROUPWARE) == [B]
    assert start_times(world, Action.REMOVE, B) == removed


def test_switchover_is_rejected_while_fencing_is_outstanding() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    removed, request = start_times(world, Action.REMOVE, B), world.command(B, bring_in_service(C))
    world.run(MINUTE_MS)
    assert "kage start groupware --owner-is-off db-01" in world.answers[request].text
    assert start_times(world, Action.REMOVE, B) == removed


def test_automatic_switchback_waits_for_outstanding_fencing() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    back = groupware(nodes=(A, C, B), switchback=Switchback.AUTOMATIC, switchback_after_ms=1_000)
    for node in (C, B):
        world.stop(node)
        world.run(1_000)
        world.machines[node].cluster = replace(world.machines[node].cluster, hierarchies=(back,))
        world.start(node)
        world.run(40_000)
    assert world.in_service(GROUPWARE) == [B]
    world.script.fence_works = True
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [C], within_ms=MINUTE_MS)


@pytest.mark.parametrize("interval_ms", [0, 2_000])
def test_hierarchy_is_monitored_after_probe_with_unknown_result(interval_ms: int) -> None:
    world = running_with_fencing_outstanding(
        with_resource(ON_THREE, FS, check_interval_ms=interval_ms), UNANSWERED
    )
    world.break_resource(B, CYDE)
    assert world.run_until(lambda: bool(notices_of_kind(world, Kind.RESOURCE_FAILED, B)), within_ms=MINUTE_MS)


def test_switchover_with_owner_is_off_succeeds_despite_outstanding_fencing() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    world.command(B, BringInService(hierarchy=GROUPWARE, node=C, owner_is_off=A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [C], within_ms=MINUTE_MS)


def test_resource_being_removed_is_not_assumed_running() -> None:
    world = running_with_fencing_outstanding(with_resource(ON_THREE, IP, check_interval_ms=0))
    restored = start_times(world, Action.RESTORE, B)
    world.script.once(B, IP, Action.REMOVE, ScriptedResult(takes_ms=2_000))
    world.command(B, take_out_of_service())
    world.run(500)
    world.command(B, bring_in_service(B))
    world.run(MINUTE_MS)
    assert start_times(world, Action.RESTORE, B) == restored


def restart_owner(world: World) -> None:
    world.stop(B)
    world.run(1_000)
    world.start(B)
    world.run(40_000)


def test_switchover_is_rejected_while_probe_result_is_unknown() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    world.script.always(B, FS, Action.CHECK, UNANSWERED)
    restart_owner(world)
    request = world.command(B, bring_in_service(C))
    world.run(MINUTE_MS)
    assert "--owner-is-off db-01" in world.answers[request].text
    assert world.in_service(GROUPWARE) == [B]


def test_manually_stopped_resource_is_probed_only_once() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    world.command(B, AskKit(hierarchy=GROUPWARE, tag=IP, node=B, verb="stop"))
    world.run(5_000)
    checks = len(start_times(world, Action.CHECK, B, IP))
    world.script.once(B, IP, Action.CHECK, UNANSWERED)
    world.script.always(B, FS, Action.CHECK, UNANSWERED)
    restart_owner(world)
    assert len(start_times(world, Action.CHECK, B, IP)) == checks + 1


def test_hung_check_does_not_delay_start_after_owner_is_off() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    world.script.always(B, FS, Action.CHECK, HANGS)
    restart_owner(world)
    checks = start_times(world, Action.CHECK, B, FS)
    assert world.run_until(lambda: start_times(world, Action.CHECK, B, FS) != checks, within_ms=MINUTE_MS)
    world.command(B, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    assert world.run_until(lambda: bool(start_times(world, Action.RESTORE, B, FS)[1:]), within_ms=1_000)


def test_node_maintenance_does_not_stop_hierarchy_after_agent_restart() -> None:
    world = running_with_fencing_outstanding(ON_THREE)
    removed = start_times(world, Action.REMOVE, B)
    word = Maintenance(node=B, moves=True, since_ms=world.now, until_ms=world.now + 10 * MINUTE_MS)
    world.command(B, Maintain(word=word))
    world.run(5_000)
    restart_owner(world)
    assert start_times(world, Action.REMOVE, B) == removed


def adopted_before_fencing() -> World:
    """Return a cluster in which db-02 has adopted the hierarchy, and has never been allowed to start it."""
    world = running(ON_THREE, quorum=Quorum.MAJORITY, nodes=(A, B, C), fencing=Fencing.REQUIRED)
    world.script.fence_works = False
    world.power_off(A)
    world.run(10_000)
    for tag in CHAIN:
        world.script.always(B, tag, Action.CHECK, ScriptedResult(Outcome.OK))
    world.crash(B)
    world.start(B)
    world.run(40_000)
    assert notices_of_kind(world, Kind.ADOPTED, B)
    return world


def count_starts(world: World) -> int:
    return sum(
        len(start_times(world, action, B)) for action in (Action.RESTORE, Action.RECOVER, Action.REASSERT)
    )


def fail_check(world: World) -> None:
    world.script.once(B, CYDE, Action.CHECK, ScriptedResult(Outcome.FAILED))


def drift(world: World) -> None:
    world.script.always(B, IP, Action.CHECK, DRIFTED)


def recover_by_command(world: World) -> None:
    fail_check(world)
    world.run(20_000)
    world.command(B, recover())


def end_maintenance_after_failure(world: World) -> None:
    world.command(B, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=world.now + 10 * MINUTE_MS)))
    world.script.always(B, IP, Action.CHECK, ScriptedResult(Outcome.FAILED))
    world.run(20_000)
    world.command(B, Maintain(word=Maintenance(hierarchy=GROUPWARE, until_ms=0)))


def add_resource(world: World) -> None:
    added = replace(ON_THREE.resources[-1], tag=Tag("added"), depends_on=(IP,))
    grown = replace(ON_THREE, resources=(*ON_THREE.resources, added))
    world.reload(replace(world.cluster, hierarchies=(grown,)), B, C)


def adopt_in_part(world: World) -> None:
    world.script.always(B, IP, Action.CHECK, ScriptedResult(Outcome.FAILED))
    restart_owner(world)


@pytest.mark.parametrize(
    "route",
    [fail_check, drift, recover_by_command, end_maintenance_after_failure, add_resource, adopt_in_part],
)
def test_adopted_hierarchy_starts_nothing_until_former_owner_is_fenced(
    route: Callable[[World], None],
) -> None:
    world = adopted_before_fencing()
    route(world)
    world.run(2 * MINUTE_MS)
    hierarchy = world.node(B).state.hierarchies[GROUPWARE]
    assert count_starts(world) == 0
    assert hierarchy.candidacy.waits_for is Reason.FENCING
    assert len(hierarchy.resources[IP].reassert_at) <= 1
    world.script.fence_works = True
    assert world.run_until(lambda: count_starts(world) > 0, within_ms=15_000)


def test_owner_is_off_releases_deferred_recovery() -> None:
    world = adopted_before_fencing()
    fail_check(world)
    world.run(MINUTE_MS)
    world.command(C, BringInService(hierarchy=GROUPWARE, owner_is_off=A))
    assert world.run_until(lambda: bool(start_times(world, Action.RECOVER, B)), within_ms=1_000)


@pytest.mark.parametrize(
    "command",
    [Restart(hierarchy=GROUPWARE, tag=ROUTE), AskKit(hierarchy=GROUPWARE, tag=IP, node=B, verb="start")],
    ids=["restart", "start"],
)
def test_start_of_adopted_resource_is_rejected_before_fencing(command: Restart | AskKit) -> None:
    world = adopted_before_fencing()
    world.command(B, AskKit(hierarchy=GROUPWARE, tag=IP, node=B, verb="stop"))
    world.run(5_000)
    request = world.command(B, command)
    world.run(MINUTE_MS)
    assert not world.answers[request].accepted
    assert "kage start groupware --owner-is-off db-01" in world.answers[request].text
    assert (count_starts(world), start_times(world, Action.REMOVE, B, ROUTE)[1:]) == (0, [])


def fenced_takeover() -> World:
    """Return a cluster in which db-02 has fenced db-01 and taken over, after which the device has broken."""
    world = running(ON_THREE, quorum=Quorum.MAJORITY, nodes=(A, B, C), fencing=Fencing.REQUIRED)
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=10_000)
    world.script.fence_works = False
    return world


@pytest.mark.parametrize("fails_first", [False, True])
@pytest.mark.parametrize("serving", [fenced_takeover, lambda: running_with_fencing_outstanding(ON_THREE)])
def test_serving_owner_recovers_after_agent_restart(serving: Callable[[], World], fails_first: bool) -> None:
    world = serving()
    if fails_first:
        world.break_resource(B, IP)
    restart_owner(world)
    if not fails_first:
        world.break_resource(B, IP)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=15_000)
