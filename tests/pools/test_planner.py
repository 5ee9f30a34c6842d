"""Tests of the pool planner, which decides from the workers' reports where to start and stop instances."""

from __future__ import annotations

from dataclasses import replace

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.pools.model import InstanceState, Mode, PoolSpec, Worker
from agent.pools.planner import Change, Trend, View, Why, carried_out, changes, meet, still_needed
from agent.pools.state import PoolState

SHOP, MINUTE_MS = HierarchyId("shop"), 60_000
ONE, TWO, THREE = (NodeId(f"app-0{i}") for i in (1, 2, 3))
SPEC = PoolSpec(hierarchy=Hierarchy(name=SHOP, resources=(), nodes=(ONE, TWO, THREE)), least=2, most=3)
UP, DOWN = {SHOP: InstanceState.UP}, {SHOP: InstanceState.DOWN}


def view(
    *up: NodeId, at_ms: int = 10**12, load: float | None = None, for_ms: int = 0, **others: Worker
) -> View:
    """Return the planner input for three workers, with an instance running on the nodes in `up`.

    The pool's load has been `load` for `for_ms`. Workers in `others` replace the defaults.
    """
    workers = {node: Worker(node=node, instances=UP if node in up else DOWN) for node in (ONE, TWO, THREE)}
    workers |= {each.node: each for each in others.values()}
    trend = Trend().after(load, len(up), at_ms - for_ms)
    return View(at_ms=at_ms, workers=workers, trends={SHOP: trend})


def only(page: PoolState, seen: View, spec: PoolSpec = SPEC) -> list[Change]:
    """Return the changes that the planner proposes for this single pool."""
    return changes([spec], {SHOP: page}, seen)


def test_new_pool_starts_minimum_instances_immediately() -> None:
    assert only(PoolState(), view()) == [
        Change(SHOP, Why.MISSING, start=ONE),
        Change(SHOP, Why.MISSING, start=TWO),
    ]


def test_instance_of_lost_node_moves_and_does_not_move_back() -> None:
    page = PoolState(runs=(ONE, TWO))
    (change,) = only(page, view(ONE, gone=Worker(node=TWO, heard=False, instances=UP)))
    assert change == Change(SHOP, Why.LOST, start=THREE, stop=TWO)
    # The minimum interval between load-based changes does not apply here.
    just_now = replace(page, changed_ms=10**12)
    assert only(just_now, view(ONE, gone=Worker(node=TWO, heard=False, instances=UP))) == [change]
    after = carried_out(page, change, 0)
    assert after.runs == (ONE, THREE)
    assert only(after, view(ONE, TWO, THREE)) == []


def test_failed_instance_moves_and_its_node_is_avoided() -> None:
    failed = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    (change,) = only(PoolState(runs=(ONE, TWO)), view(ONE, failed=failed))
    assert (change.start, change.stop) == (THREE, TWO)
    after = carried_out(PoolState(runs=(ONE, TWO)), change, 0)
    until_ms = 10**12 + SPEC.hierarchy.failure_timeout_ms
    assert after.failed_on == ((TWO, until_ms),)
    gone = view(ONE, lost=Worker(node=THREE, heard=False))
    assert only(after, gone, replace(SPEC, least=1)) == [], "it stopped there since"


def test_pool_below_minimum_uses_previously_failed_node_as_last_resort() -> None:
    spec, page = replace(SPEC, least=1, most=1), PoolState(runs=(TWO,), failed_on=((ONE, 10**12 + 1),))
    off, silent = Worker(node=THREE, heard=False), Worker(node=TWO, heard=False)
    (change,) = only(page, view(off=off, silent=silent), spec)
    assert (change.start, change.stop) == (ONE, TWO)
    assert only(page, view(silent=silent), spec)[0].start == THREE, "the other one is free"
    enough = replace(page, runs=(TWO, THREE))
    assert only(enough, view(THREE, silent=silent), spec) == []
    failed = Worker(node=TWO, instances={SHOP: InstanceState.FAILED})
    assert only(page, view(off=off, failed=failed), spec) == [], "it is tried again where it is"
    assert only(replace(page, runs=()), view(off=off, silent=silent), spec)[0].start == ONE


def test_lost_instance_stays_assigned_if_no_node_is_free() -> None:
    spec = replace(SPEC, least=3)
    assert (
        only(PoolState(runs=(ONE, TWO, THREE)), view(ONE, TWO, gone=Worker(node=THREE, heard=False)), spec)
        == []
    )


def test_scale_up_requires_sustained_load_and_min_change_interval() -> None:
    page = PoolState(runs=(ONE, TWO))
    busy = {"load": 0.9, "for_ms": MINUTE_MS}
    assert only(page, view(ONE, TWO, load=0.9, for_ms=MINUTE_MS - 1)) == []
    (change,) = only(page, view(ONE, TWO, **busy))
    assert change == Change(SHOP, Why.BUSY, start=THREE)
    changed = replace(page, changed_ms=10**12 - 10 * MINUTE_MS + 1)
    slow = replace(SPEC, change_every_ms=10 * MINUTE_MS)
    assert [len(only(changed, view(ONE, TWO, **busy), spec)) for spec in (SPEC, slow)] == [1, 0]
    slowly = Worker(node=ONE, instances=UP, starts_ms={SHOP: 30_000})
    assert only(changed, view(ONE, TWO, one=slowly, **busy)) == [], "20 times as long as a start takes"
    hung = Worker(node=ONE, instances=UP, starts_ms={SHOP: 60 * MINUTE_MS})
    assert only(replace(page, changed_ms=10**12 - 10 * MINUTE_MS), view(ONE, TWO, one=hung, **busy)) != []
    assert only(replace(page, changed_ms=10**12 - MINUTE_MS + 1), view(ONE, TWO, **busy)) == []
    starting = Worker(node=TWO, instances={SHOP: InstanceState.STARTING})
    assert only(page, view(ONE, starting=starting, **busy)) == [], "one change after the other"


def test_missed_latency_goal_scales_up_and_prevents_scale_down() -> None:
    since = Trend().after(0.1, 2, 10**12 - 20 * MINUTE_MS, is_late=True)
    late = replace(view(ONE, TWO), trends={SHOP: since.after(0.1, 2, 10**12, is_late=True)})
    assert only(PoolState(runs=(ONE, TWO)), late) == [Change(SHOP, Why.LATE, start=THREE)]
    most = replace(SPEC, least=1, most=2)
    assert only(PoolState(runs=(ONE, TWO)), late, most) == []


def test_idle_pool_scales_down_by_one_but_not_below_minimum() -> None:
    page, idle = PoolState(runs=(ONE, TWO, THREE)), {"load": 0.3, "for_ms": 10 * MINUTE_MS}
    (change,) = only(page, view(ONE, TWO, THREE, **idle))
    assert (change.why, change.start, change.stop) == (Why.IDLE, None, THREE)
    assert only(carried_out(page, change, 0), view(ONE, TWO, **idle)) == []


def test_unknown_load_resets_trend() -> None:
    assert Trend(busy_since_ms=1, idle_since_ms=1).after(None, 3, 9) == Trend()


def test_placement_prefers_emptiest_zone_then_least_busy_node() -> None:
    a, b = "ap-northeast-1a", "ap-northeast-1c"
    workers = {
        "one": Worker(node=ONE, zone=a, instances=UP),
        "two": Worker(node=TWO, zone=a, cpu=0.1, instances=DOWN),
        "three": Worker(node=THREE, zone=b, cpu=0.7, instances=DOWN),
    }
    assert only(PoolState(runs=(ONE,)), view(**workers))[0].start == THREE
    workers["three"] = replace(workers["three"], zone=a)
    assert only(PoolState(runs=(ONE,)), view(**workers))[0].start == TWO


def test_memory_reserved_for_one_pool_is_unavailable_to_another() -> None:
    other = replace(
        SPEC, hierarchy=replace(SPEC.hierarchy, name=HierarchyId("mail")), least=1, memory_mib=600
    )
    shop = replace(SPEC, least=1, memory_mib=600)
    down = dict.fromkeys((shop.name, other.name), InstanceState.DOWN)
    workers = {
        str(node): Worker(node=node, memory_free_mib=1_000, instances=down) for node in (ONE, TWO, THREE)
    }
    assert [each.start for each in changes([shop, other], {}, view(**workers))] == [ONE, TWO]


def test_node_in_maintenance_keeps_instance_but_gets_no_new_one() -> None:
    resting = Worker(node=ONE, resting=True, instances=UP)
    assert only(PoolState(runs=(ONE, TWO)), view(TWO, resting=resting)) == []
    assert only(PoolState(runs=(TWO,)), view(TWO, resting=resting))[0].start == THREE
    rebooted = Worker(node=ONE, resting=True, instances={SHOP: InstanceState.DOWN})
    assert only(PoolState(runs=(ONE, TWO)), view(TWO, resting=rebooted))[0].start == THREE


def test_planner_respects_stop_manual_mode_and_excluded_nodes() -> None:
    assert only(PoolState(stopped=True), view()) == []
    assert only(PoolState(mode=Mode.MANUAL), view()) == []
    assert only(PoolState(mode=Mode.MANUAL, mode_until_ms=10**12), view()), "its time is over"
    assert only(PoolState(runs=(ONE, TWO), not_on=(TWO,)), view(ONE, TWO))[0].start == THREE


def test_pool_waits_for_hierarchies_listed_in_after() -> None:
    database = HierarchyId("database")
    spec = replace(SPEC, after=(database,))
    assert only(PoolState(), view(), spec) == []
    assert len(only(PoolState(), replace(view(), in_service=frozenset({database})), spec)) == 2


def test_worker_that_does_not_report_pool_gets_no_instance() -> None:
    refuses = Worker(node=ONE, cpu=0.0)
    assert [each.start for each in only(PoolState(), view(refuses=refuses))] == [TWO, THREE]
    assert only(PoolState(runs=(ONE, TWO)), view(TWO, refuses=refuses)) == [
        Change(SHOP, Why.LOST, start=THREE, stop=ONE)
    ]
    looks = replace(refuses, instances={SHOP: InstanceState.UNKNOWN})
    assert [each.start for each in only(PoolState(), view(looks=looks))] == [TWO, THREE]
    assert only(PoolState(runs=(ONE, TWO)), view(TWO, looks=looks)) == [], "it may run there"


def test_instances_running_before_pool_existed_are_adopted_once() -> None:
    workers = view(ONE, TWO, THREE).workers
    page = meet(SPEC, PoolState(), workers)
    assert (page.runs, page.met) == ((ONE, TWO, THREE), (ONE, TWO, THREE))
    given_up = replace(page, runs=(ONE, TWO))
    assert meet(SPEC, given_up, workers) == given_up
    assert meet(SPEC, PoolState(stopped=True), workers).runs == ()
    assert still_needed(SPEC, PoolState(runs=(ONE, TWO)), workers, lambda each: each) == [THREE], (
        "until it is on the page"
    )
    assert still_needed(SPEC, given_up, workers, lambda each: each) == []
