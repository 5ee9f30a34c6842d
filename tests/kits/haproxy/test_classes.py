"""Tests of the response time statistics and notices for request classes, derived from HAProxy's counters."""

from dataclasses import replace

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from recovery_kits.haproxy.classes import ClassTracker, RequestCounts
from tests.support.services import make_kit_conditions

ORDERS = RequestClass("orders", ClassTable(importance=1, paths=("/orders/*",), goal_ms=1_000))
SHOP = Pool("shop", PoolTable(members=("10.0.3.21:80",)), (), (ORDERS,))


def recent_percent(fared: ClassTracker, at_s: float, *counted: int) -> int | None:
    """Report cumulative (total, on-time) request counts at `at_s`, and return the recent on-time
    percentage.
    """
    requests, in_time = counted
    orders, others = fared.update(SHOP, {"orders": RequestCounts(requests, 0, in_time)}, at_s)
    assert (orders.name, orders.requests, others.name, others.requests) == ("orders", requests, "", 0)
    return orders.lately_percent


def test_on_time_percentage_covers_last_five_minutes() -> None:
    fared = ClassTracker()
    assert recent_percent(fared, 0, 100, 100) is None
    assert recent_percent(fared, 60, 200, 150) == 50
    assert recent_percent(fared, 299, 200, 150) == 50
    assert recent_percent(fared, 361, 200, 150) is None
    assert recent_percent(fared, 400, 300, 249) == 99


def test_counter_reset_does_not_lower_on_time_percentage() -> None:
    fared = ClassTracker()
    recent_percent(fared, 0, 100, 100)
    assert recent_percent(fared, 10, 5, 5) is None
    assert recent_percent(fared, 20, 15, 15) == 100


def test_class_missing_goal_emits_one_late_and_one_recovery_notice() -> None:
    fared, told, in_time = ClassTracker(), list[tuple[int, str]](), 0
    events = list[tuple[str, str]]()
    conditions = make_kit_conditions(lambda *event: events.append(event))
    for minute in range(30):
        in_time += 90 if 4 <= minute < 11 else 100
        classes = fared.update(SHOP, {"orders": RequestCounts(100 * (minute + 1), 0, in_time)}, minute * 60.0)
        fared.report(conditions, "shop", classes, minute * 60.0)
        for event, text in events[len(told) :]:
            assert "Request class orders of shop" in text, "each pool of a balancer has this class"
            told.append((minute, event))
        assert classes[0].is_late is (len(told) == 1)
    (began, late), (ended, again) = told
    assert (late, again) == ("class-late", "class-in-time")
    assert 5 < began < 11 < ended < 16


@pytest.mark.parametrize(("percentile", "is_late"), [(90, False), (91, True)])
def test_goal_percentile_decides_whether_class_is_late(percentile: int, is_late: bool) -> None:
    orders = RequestClass("orders", replace(ORDERS.settings, goal_percentile=percentile))
    pool, fared = replace(SHOP, classes=(orders,)), ClassTracker()
    fared.update(pool, {}, 0)
    assert fared.update(pool, {"orders": RequestCounts(100, 0, 90)}, 300)[0].is_late is is_late


def test_mean_wait_and_service_time_survive_wraparound_of_their_sums() -> None:
    tracker = ClassTracker()
    first, _ = tracker.update(SHOP, {"orders": RequestCounts(10, 0, 10, 10, 2**32 - 100, 500)}, 0)
    second, _ = tracker.update(SHOP, {"orders": RequestCounts(20, 0, 20, 20, 200, 900)}, 10)
    assert (first.wait_ms, first.service_ms, second.wait_ms, second.service_ms) == (None, None, 30, 40)
