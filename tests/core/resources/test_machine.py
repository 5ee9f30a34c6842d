"""Tests of the state machine of one hierarchy on one node: action order, checks and local recovery."""

from collections import Counter
from itertools import pairwise

import pytest

from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import Action, ResourceState
from agent.core.ids import HierarchyId, Instant, Tag
from agent.core.model import Hierarchy, Limits, Resource
from agent.core.node import Node
from tests.core.queries import notices_of_kind, resource_state, start_times
from tests.core.reference import (
    CHAIN,
    CYDE,
    CYSS,
    FS,
    GROUPWARE,
    IP,
    ROUTE,
    A,
    B,
    bring_in_service,
    chain,
    cluster,
    groupware,
    running,
    with_resource,
)
from tests.simulated.script import FAILS, HANGS, UNANSWERED, ScriptedResult
from tests.simulated.world import World

pytestmark = pytest.mark.slow

# Order


def test_resources_are_restored_in_dependency_order() -> None:
    world = running()
    order = [start.tag for _, _, start in world.actions if start.action is Action.RESTORE]
    assert order == list(CHAIN)


def test_independent_branches_are_restored_in_parallel() -> None:
    left, right, top = Tag("left"), Tag("right"), Tag("top")
    tree = Hierarchy(
        name=HierarchyId("fork"),
        nodes=(A, B),
        resources=(
            Resource(tag=left, kit="generic"),
            Resource(tag=right, kit="generic"),
            Resource(tag=top, kit="generic", depends_on=(left, right)),
        ),
    )
    world = World(cluster(tree))
    world.script.once(A, left, Action.RESTORE, ScriptedResult(takes_ms=300))
    world.script.once(A, right, Action.RESTORE, ScriptedResult(takes_ms=500))
    world.start()
    world.run(3_000)
    (one,), (two,), (three,) = (start_times(world, Action.RESTORE, tag=tag) for tag in (left, right, top))
    assert one == two
    assert three == one + 500


def test_standby_probes_with_checks_only() -> None:
    world = running()
    before = world.machines[B]
    assert {start.action for _, node, start in world.actions if node == B} == {Action.CHECK}
    assert not before.occupied


# Checks


def test_unknown_check_result_alarms_without_recovery_or_failover() -> None:
    world = running()
    world.script.always(A, ROUTE, Action.CHECK, UNANSWERED)
    world.run(120_000)
    assert [notice.severity for notice in notices_of_kind(world, Kind.RESOURCE_UNKNOWN)] == [Severity.ALARM]
    assert world.in_service(GROUPWARE) == [A]
    assert not start_times(world, Action.RECOVER)
    assert resource_state(world, A, ROUTE) is ResourceState.ISU


def test_successful_check_clears_unknown_state() -> None:
    world = running()
    world.script.always(A, ROUTE, Action.CHECK, UNANSWERED)
    world.run(30_000)
    world.script.clear()
    world.run(15_000)
    assert len(notices_of_kind(world, Kind.RESOURCE_RECOVERED)) == 1
    assert resource_state(world, A, ROUTE) is ResourceState.ISP


def test_check_timeouts_fail_resource_only_after_check_failures_in_row() -> None:
    spec = with_resource(groupware(), CYDE, check_failures=3, limits=Limits(check_ms=1_000))
    world = running(spec)
    world.script.once(A, CYDE, Action.CHECK, HANGS, HANGS)
    world.run(30_000)
    assert not start_times(world, Action.RECOVER)
    world.script.once(A, CYDE, Action.CHECK, HANGS, HANGS, HANGS)
    world.run(30_000)
    assert len(start_times(world, Action.RECOVER)) == 1
    assert "timed out 3 times" in notices_of_kind(world, Kind.RESOURCE_FAILED)[0].text


def test_switchover_cancels_running_check_and_ignores_its_result() -> None:
    world = running()
    world.script.once(A, CYDE, Action.CHECK, HANGS)
    assert world.run_until(lambda: len(start_times(world, Action.CHECK, tag=CYDE)) == 2, within_ms=15_000)
    world.command(A, bring_in_service(B))
    world.run(2_000)
    assert world.in_service(GROUPWARE) == [B]
    assert not notices_of_kind(world, Kind.RESOURCE_FAILED)


def test_resource_with_zero_check_interval_is_never_checked_in_service() -> None:
    world = running(with_resource(groupware(), CYDE, check_interval_ms=0))
    seen = len(world.actions)
    world.run(60_000)
    assert CYDE not in {start.tag for _, _, start in world.actions[seen:]}
    assert resource_state(world, A, CYDE) is ResourceState.ISP


# Local recovery


def test_local_recovery_affects_only_failed_resource() -> None:
    world = running()
    seen = len(world.actions)
    world.break_resource(A, CYDE)
    world.run(15_000)
    changes = [(s.tag, s.action) for _, _, s in world.actions[seen:] if s.action is not Action.CHECK]
    assert changes == [(CYDE, Action.RECOVER)]
    assert world.in_service(GROUPWARE) == [A]
    assert notices_of_kind(world, Kind.RESOURCE_RECOVERED)


def test_failed_resources_are_recovered_in_dependency_order() -> None:
    world = running()
    for tag in (IP, FS, CYSS):
        world.break_resource(A, tag)
    world.run(15_000)
    order = [start.tag for _, _, start in world.actions if start.action is Action.RECOVER]
    assert order == [FS, CYSS, IP]
    assert world.in_service(GROUPWARE) == [A]


def test_dependents_are_checked_immediately_after_recovery() -> None:
    world = running()
    world.break_resource(A, CYDE)
    assert world.run_until(lambda: bool(notices_of_kind(world, Kind.RESOURCE_RECOVERED)), within_ms=15_000)
    mended = world.now
    world.run(100)
    recent = [
        start.tag for at, _, start in world.actions if start.action is Action.CHECK and at > mended - 100
    ]
    assert {CYDE, CYSS, ROUTE, IP} <= set(recent)


def test_exceeding_max_recoveries_within_window_causes_failover() -> None:
    world = running(with_resource(groupware(), CYDE, max_recoveries=2))
    for _ in range(2):
        world.break_resource(A, CYDE)
        world.run(15_000)
        assert world.in_service(GROUPWARE) == [A]
    world.break_resource(A, CYDE)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [B]
    assert (
        "limit of local recoveries is reached (2 within"
        in notices_of_kind(world, Kind.FAILOVER_BEGUN)[0].text
    )


def test_recoveries_outside_window_are_not_counted() -> None:
    world = running(with_resource(groupware(), CYDE, max_recoveries=1, recovery_window_ms=30_000))
    for _ in range(4):
        world.break_resource(A, CYDE)
        world.run(45_000)
    assert world.in_service(GROUPWARE) == [A]


def test_failure_without_local_recovery_causes_immediate_failover() -> None:
    world = running(with_resource(groupware(), CYDE, local_recovery=False))
    world.break_resource(A, CYDE)
    world.run(15_000)
    assert world.in_service(GROUPWARE) == [B]
    assert not start_times(world, Action.RECOVER)


@pytest.mark.parametrize("turn", [FAILS, HANGS])
def test_failed_or_hung_recovery_causes_failover(turn: ScriptedResult) -> None:
    spec = with_resource(groupware(), CYDE, limits=Limits(recover_ms=5_000))
    world = running(spec)
    world.script.always(A, CYDE, Action.RECOVER, turn)
    world.break_resource(A, CYDE)
    world.run(20_000)
    assert world.in_service(GROUPWARE) == [B]


def test_recovery_with_unknown_result_is_retried_without_failover() -> None:
    world = running()
    world.script.always(A, ROUTE, Action.RECOVER, UNANSWERED)
    world.break_resource(A, ROUTE)
    world.run(60_000)
    assert world.occupied(GROUPWARE) == [A]
    world.script.clear()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_checks_of_many_resources_are_spread_over_their_interval() -> None:
    tags = [Tag(f"r{number}") for number in range(40)]
    resources = tuple(Resource(tag=tag, kit="generic", check_interval_ms=10_000) for tag in tags)
    world = running(groupware(resources=resources))
    world.run(10_000)
    begun = world.now
    world.run(30_000)
    checks = [
        (at, start.tag) for at, _, start in world.actions if start.action is Action.CHECK and at > begun
    ]
    busiest = max(Counter(at for at, _ in checks).values())
    assert busiest <= 8, "a fifth of them at once"
    for tag in tags:
        times = [begun, *(at for at, each in checks if each == tag)]
        gaps = [later - at for at, later in pairwise(times)]
        assert max(gaps) <= 10_500, (tag, gaps)
        assert min(gaps[1:]) >= 5_000, (tag, gaps)


def test_successful_routine_check_skips_full_reconciliation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # All checks start together, so that their results arrive back to back.
    monkeypatch.setattr("agent.core.resources.machine.CHECK_SLOTS", 1)
    world = running(groupware(resources=chain(*(Tag(f"r{number}") for number in range(20)))))
    world.run(20_000)
    looks, before = Counter[str](), len(start_times(world, Action.CHECK))
    look_at_everything = Node._reconcile

    def counted(node: Node, at: Instant) -> list[Effect]:
        looks[node.state.me] += 1
        return look_at_everything(node, at)

    monkeypatch.setattr(Node, "_reconcile", counted)
    world.run(100_000)
    checks = len(start_times(world, Action.CHECK)) - before
    assert checks == 200
    assert looks[A] < checks / 2
