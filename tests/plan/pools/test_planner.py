"""Tests of the pool planner, which decides from the workers' reports where to start and stop instances."""

from dataclasses import replace

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.plan.pools.model import InstanceState, Mode, PoolSpec, Worker
from agent.plan.pools.planner import (
    Change,
    ChangeReason,
    PlannerInput,
    Trend,
    adopt_instances,
    apply_change,
    plan_changes,
    still_needed,
)
from agent.plan.pools.state import PoolState, Roll

SHOP, MINUTE_MS = HierarchyId("shop"), 60_000
ONE, TWO, THREE = (NodeId(f"app-0{i}") for i in (1, 2, 3))
SPEC = PoolSpec(hierarchy=Hierarchy(name=SHOP, resources=(), nodes=(ONE, TWO, THREE)), least=2, most=3)
UP, DOWN = {SHOP: InstanceState.UP}, {SHOP: InstanceState.DOWN}


def planner_input(
    *up: NodeId, at_ms: int = 10**12, load: float | None = None, for_ms: int = 0, **others: Worker
) -> PlannerInput:
    """Return the planner input for three workers, with an instance running on the nodes in `up`.

    The pool's load has been `load` for `for_ms`. Workers in `others` replace the defaults.
    """
    workers = {node: Worker(node=node, instances=UP if node in up else DOWN) for node in (ONE, TWO, THREE)}
    workers |= {each.node: each for each in others.values()}
    trend = Trend().updated(load, len(up), at_ms - for_ms)
    return PlannerInput(at_ms=at_ms, workers=workers, trends={SHOP: trend})


def plan_pool(pool_state: PoolState, inputs: PlannerInput, spec: PoolSpec = SPEC) -> list[Change]:
    """Return the changes that the planner proposes for this single pool."""
    return plan_changes([spec], {SHOP: pool_state}, inputs)


def test_new_pool_starts_minimum_instances_immediately() -> None:
    assert plan_pool(PoolState(), planner_input()) == [
        Change(SHOP, ChangeReason.MISSING, start=ONE),
        Change(SHOP, ChangeReason.MISSING, start=TWO),
    ]


def test_instance_of_lost_node_moves_and_does_not_move_back() -> None:
    page = PoolState(runs=(ONE, TWO))
    (change,) = plan_pool(page, planner_input(ONE, gone=Worker(node=TWO, heard=False, instances=UP)))
    assert change == Change(SHOP, ChangeReason.LOST, start=THREE, stop=TWO)
    # The minimum interval between load-based changes does not apply here.
    just_now = replace(page, changed_ms=10**12)
    assert plan_pool(just_now, planner_input(ONE, gone=Worker(node=TWO, heard=False, instances=UP))) == [
        change
    ]
    after = apply_change(page, change, 0)
    assert after.runs == (ONE, THREE)
    assert plan_pool(after, planner_input(ONE, TWO, THREE)) == []


def test_failed_instance_moves_and_its_node_is_avoided() -> None:
    failed = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    (change,) = plan_pool(PoolState(runs=(ONE, TWO)), planner_input(ONE, failed=failed))
    assert (change.start, change.stop) == (THREE, TWO)
    after = apply_change(PoolState(runs=(ONE, TWO)), change, 0)
    until_ms = 10**12 + SPEC.hierarchy.failure_timeout_ms
    assert after.failed_on == ((TWO, until_ms),)
    gone = planner_input(ONE, lost=Worker(node=THREE, heard=False))
    assert plan_pool(after, gone, replace(SPEC, least=1)) == [], "it stopped there since"


def test_pool_below_minimum_uses_previously_failed_node_as_last_resort() -> None:
    spec, page = replace(SPEC, least=1, most=1), PoolState(runs=(TWO,), failed_on=((ONE, 10**12 + 1),))
    off, silent = Worker(node=THREE, heard=False), Worker(node=TWO, heard=False)
    (change,) = plan_pool(page, planner_input(off=off, silent=silent), spec)
    assert (change.start, change.stop) == (ONE, TWO)
    assert plan_pool(page, planner_input(silent=silent), spec)[0].start == THREE, "the other one is free"
    enough = replace(page, runs=(TWO, THREE))
    assert plan_pool(enough, planner_input(THREE, silent=silent), spec) == []
    failed = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    assert plan_pool(page, planner_input(off=off, failed=failed), spec) == [], "it is tried again where it is"
    assert plan_pool(replace(page, runs=()), planner_input(off=off, silent=silent), spec)[0].start == ONE


def test_lost_instance_stays_assigned_if_no_node_is_free() -> None:
    spec = replace(SPEC, least=3)
    assert (
        plan_pool(
            PoolState(runs=(ONE, TWO, THREE)),
            planner_input(ONE, TWO, gone=Worker(node=THREE, heard=False)),
            spec,
        )
        == []
    )


def test_scale_up_requires_sustained_load_and_min_change_interval() -> None:
    page = PoolState(runs=(ONE, TWO))
    busy = {"load": 0.9, "for_ms": MINUTE_MS}
    assert plan_pool(page, planner_input(ONE, TWO, load=0.9, for_ms=MINUTE_MS - 1)) == []
    (change,) = plan_pool(page, planner_input(ONE, TWO, **busy))
    assert change == Change(SHOP, ChangeReason.BUSY, start=THREE)
    changed = replace(page, changed_ms=10**12 - 10 * MINUTE_MS + 1)
    slow = replace(SPEC, change_every_ms=10 * MINUTE_MS)
    assert [len(plan_pool(changed, planner_input(ONE, TWO, **busy), spec)) for spec in (SPEC, slow)] == [1, 0]
    slowly = Worker(node=ONE, instances=UP, starts_ms={SHOP: 30_000})
    assert plan_pool(changed, planner_input(ONE, TWO, one=slowly, **busy)) == [], (
        "20 times as long as a start takes"
    )
    hung = Worker(node=ONE, instances=UP, starts_ms={SHOP: 60 * MINUTE_MS})
    assert (
        plan_pool(
            replace(page, changed_ms=10**12 - 10 * MINUTE_MS), planner_input(ONE, TWO, one=hung, **busy)
        )
        != []
    )
    assert plan_pool(replace(page, changed_ms=10**12 - MINUTE_MS + 1), planner_input(ONE, TWO, **busy)) == []
    starting = Worker(node=TWO, instances={SHOP: InstanceState.STARTING})
    assert plan_pool(page, planner_input(ONE, starting=starting, **busy)) == [], "one change after the other"


def test_missed_latency_goal_scales_up_and_prevents_scale_down() -> None:
    since = Trend().updated(0.1, 2, 10**12 - 20 * MINUTE_MS, is_late=True)
    late = replace(planner_input(ONE, TWO), trends={SHOP: since.updated(0.1, 2, 10**12, is_late=True)})
    assert plan_pool(PoolState(runs=(ONE, TWO)), late) == [Change(SHOP, ChangeReason.LATE, start=THREE)]
    most = replace(SPEC, least=1, most=2)
    assert plan_pool(PoolState(runs=(ONE, TWO)), late, most) == []


def test_idle_pool_scales_down_by_one_but_not_below_minimum() -> None:
    page, idle = PoolState(runs=(ONE, TWO, THREE)), {"load": 0.3, "for_ms": 10 * MINUTE_MS}
    (change,) = plan_pool(page, planner_input(ONE, TWO, THREE, **idle))
    assert (change.why, change.start, change.stop) == (ChangeReason.IDLE, None, THREE)
    assert plan_pool(apply_change(page, change, 0), planner_input(ONE, TWO, **idle)) == []


def test_unknown_load_resets_trend() -> None:
    assert Trend(busy_since_ms=1, idle_since_ms=1).updated(None, 3, 9) == Trend()


def test_placement_prefers_emptiest_zone_then_least_busy_node() -> None:
    a, b = "ap-northeast-1a", "ap-northeast-1c"
    workers = {
        "one": Worker(node=ONE, zone=a, instances=UP),
        "two": Worker(node=TWO, zone=a, cpu=0.1, instances=DOWN),
        "three": Worker(node=THREE, zone=b, cpu=0.7, instances=DOWN),
    }
    assert plan_pool(PoolState(runs=(ONE,)), planner_input(**workers))[0].start == THREE
    workers["three"] = replace(workers["three"], zone=a)
    assert plan_pool(PoolState(runs=(ONE,)), planner_input(**workers))[0].start == TWO


def test_memory_reserved_for_one_pool_is_unavailable_to_another() -> None:
    other = replace(
        SPEC, hierarchy=replace(SPEC.hierarchy, name=HierarchyId("mail")), least=1, memory_mib=600
    )
    shop = replace(SPEC, least=1, memory_mib=600)
    down = dict.fromkeys((shop.name, other.name), InstanceState.DOWN)
    workers = {
        str(node): Worker(node=node, memory_free_mib=1_000, instances=down) for node in (ONE, TWO, THREE)
    }
    assert [each.start for each in plan_changes([shop, other], {}, planner_input(**workers))] == [ONE, TWO]


def test_node_in_maintenance_keeps_instance_but_gets_no_new_one() -> None:
    resting = Worker(node=ONE, resting=True, instances=UP)
    assert plan_pool(PoolState(runs=(ONE, TWO)), planner_input(TWO, resting=resting)) == []
    assert plan_pool(PoolState(runs=(TWO,)), planner_input(TWO, resting=resting))[0].start == THREE
    rebooted = Worker(node=ONE, resting=True, instances={SHOP: InstanceState.DOWN})
    assert plan_pool(PoolState(runs=(ONE, TWO)), planner_input(TWO, resting=rebooted))[0].start == THREE


def test_planner_respects_stop_manual_mode_and_excluded_nodes() -> None:
    assert plan_pool(PoolState(stopped=True), planner_input()) == []
    assert plan_pool(PoolState(mode=Mode.MANUAL), planner_input()) == []
    assert plan_pool(PoolState(mode=Mode.MANUAL, mode_until_ms=10**12), planner_input()), "its time is over"
    assert plan_pool(PoolState(runs=(ONE, TWO), not_on=(TWO,)), planner_input(ONE, TWO))[0].start == THREE


def test_pool_waits_for_hierarchies_listed_in_after() -> None:
    database = HierarchyId("database")
    spec = replace(SPEC, after=(database,))
    assert plan_pool(PoolState(), planner_input(), spec) == []
    assert len(plan_pool(PoolState(), replace(planner_input(), in_service=frozenset({database})), spec)) == 2


def test_worker_that_does_not_report_pool_gets_no_instance() -> None:
    refuses = Worker(node=ONE, cpu=0.0)
    assert [each.start for each in plan_pool(PoolState(), planner_input(refuses=refuses))] == [TWO, THREE]
    assert plan_pool(PoolState(runs=(ONE, TWO)), planner_input(TWO, refuses=refuses)) == [
        Change(SHOP, ChangeReason.LOST, start=THREE, stop=ONE)
    ]
    looks = replace(refuses, instances={SHOP: InstanceState.UNKNOWN})
    assert [each.start for each in plan_pool(PoolState(), planner_input(looks=looks))] == [TWO, THREE]
    assert plan_pool(PoolState(runs=(ONE, TWO)), planner_input(TWO, looks=looks)) == [], "it may run there"


def test_instances_running_before_pool_existed_are_adopted_once() -> None:
    workers = planner_input(ONE, TWO, THREE).workers
    page = adopt_instances(SPEC, PoolState(), workers)
    assert (page.runs, page.met) == ((ONE, TWO, THREE), (ONE, TWO, THREE))
    given_up = replace(page, runs=(ONE, TWO))
    assert adopt_instances(SPEC, given_up, workers) == given_up
    assert adopt_instances(SPEC, PoolState(stopped=True), workers).runs == ()
    assert still_needed(SPEC, PoolState(runs=(ONE, TWO)), workers, lambda each: each) == [THREE], (
        "until it is on the page"
    )
    assert still_needed(SPEC, given_up, workers, lambda each: each) == []


@pytest.mark.parametrize("mode", Mode)
def test_instance_on_vacating_worker_stops_only_after_its_replacement_is_up(mode: Mode) -> None:
    vacating = Worker(node=ONE, instances=UP, resting=True, vacates=True)
    state = PoolState(runs=(ONE, TWO), mode=mode)
    assert plan_pool(state, planner_input(TWO, first=replace(vacating, vacates=False))) == []
    (change,) = plan_pool(state, planner_input(TWO, first=vacating))
    assert change == Change(SHOP, ChangeReason.MAINTENANCE, start=THREE, stop=ONE)
    state = apply_change(state, change, 0)
    assert plan_pool(state, planner_input(TWO, first=vacating)) == []
    (change,) = plan_pool(state, planner_input(TWO, THREE, first=vacating))
    assert apply_change(state, change, 0) == PoolState(runs=(TWO, THREE), mode=mode)


def test_instance_on_vacating_worker_stops_without_replacement_only_above_minimum() -> None:
    inputs = planner_input(TWO, THREE, first=Worker(node=ONE, instances=UP, resting=True, vacates=True))
    state = PoolState(runs=(ONE, TWO, THREE))
    assert plan_pool(state, inputs) == [Change(SHOP, ChangeReason.MAINTENANCE, stop=ONE)]
    assert plan_pool(state, inputs, replace(SPEC, least=3)) == []


def test_pool_below_minimum_retries_previously_failed_node_beside_failed_instance() -> None:
    spec, state = (
        replace(SPEC, least=1, most=2),
        PoolState(runs=(TWO,), failed_on=((ONE, 10**13), (THREE, 10**14))),
    )
    one, two = (Worker(node=node, instances={SHOP: InstanceState.FAILED}) for node in (ONE, TWO))
    (change,) = plan_pool(state, planner_input(two=two), spec)
    assert (change.start, change.stop) == (ONE, None)
    after = apply_change(state, change, 0)
    assert plan_pool(after, planner_input(one=one, two=two), spec) == [], "the pool is at its maximum"
    assert plan_pool(after, planner_input(ONE, two=two), replace(spec, most=3)) == []


@pytest.mark.parametrize(("program", "starts"), [("", [TWO]), ("/opt/update", [])])
def test_node_of_halted_restart_is_used_again_unless_it_may_be_half_updated(
    program: str, starts: list[NodeId]
) -> None:
    roll = Roll(number=1, left=(TWO,), now=TWO, program=program, halted="the node is lost")
    changes = plan_pool(PoolState(runs=(ONE,), not_on=(THREE,), roll=roll), planner_input(ONE))
    assert [change.start for change in changes] == starts
