"""What is told of a class of requests, from HAProxy's counts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from recovery_kits.haproxy.classes import Fared, RequestCounts

ORDERS = RequestClass("orders", ClassTable(importance=1, paths=("/orders/*",), goal_ms=1_000))
SHOP = Pool("shop", PoolTable(members=("10.0.3.21:80",)), (), (ORDERS,))


def lately(fared: Fared, at_s: float, *counted: int) -> int | None:
    """What is told then of requests that were all answered, some in time."""
    requests, in_time = counted
    orders, others = fared.see(SHOP, {"orders": RequestCounts(requests, 0, in_time)}, at_s)
    assert (orders.name, orders.requests, others.name, others.requests) == ("orders", requests, "", 0)
    return orders.lately_percent


def test_how_many_were_in_time_is_told_of_the_last_five_minutes() -> None:
    fared = Fared()
    assert lately(fared, 0, 100, 100) is None
    assert lately(fared, 60, 200, 150) == 50
    assert lately(fared, 299, 200, 150) == 50
    assert lately(fared, 361, 200, 150) is None
    assert lately(fared, 400, 300, 249) == 99


def test_counts_that_begin_anew_are_no_loss() -> None:
    fared = Fared()
    lately(fared, 0, 100, 100)
    assert lately(fared, 10, 5, 5) is None
    assert lately(fared, 20, 15, 15) == 100


def test_a_class_that_misses_its_goal_for_five_minutes_is_told_once() -> None:
    fared, told, in_time = Fared(), list[tuple[int, str]](), 0
    for minute in range(30):
        in_time += 90 if 4 <= minute < 11 else 100
        classes = fared.see(SHOP, {"orders": RequestCounts(100 * (minute + 1), 0, in_time)}, minute * 60.0)
        for event, text in fared.news("shop", classes, minute * 60.0):
            assert "the class orders for shop" in text, "each pool of a balancer has this class"
            told.append((minute, event))
        assert classes[0].is_late is (len(told) == 1)
    (began, late), (ended, again) = told
    assert (late, again) == ("class-late", "class-in-time")
    assert 5 < began < 11 < ended < 16


@pytest.mark.parametrize(("percentile", "is_late"), [(90, False), (91, True)])
def test_a_class_says_how_many_of_its_requests_must_be_in_time(percentile: int, is_late: bool) -> None:
    orders = RequestClass("orders", replace(ORDERS.settings, goal_percentile=percentile))
    pool, fared = replace(SHOP, classes=(orders,)), Fared()
    fared.see(pool, {}, 0)
    assert fared.see(pool, {"orders": RequestCounts(100, 0, 90)}, 300)[0].is_late is is_late
