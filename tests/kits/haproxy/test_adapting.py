"""Weights and limits that follow how members do, in front of simulated members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.haproxy.latency import Counted
from recovery_kits.haproxy.limits import FIRST, Limit, PoolLimits, adapt
from recovery_kits.haproxy.members import SeenMember, SeenPool
from recovery_kits.haproxy.weights import Weights

NAMES = ("10.0.3.21:80", "10.0.3.22:80", "10.0.3.23:80")
RATE = 100  # requests a second, shared by weight
HOUR_S, DAY_S = 3_600, 86_400
Took = Callable[[float, float], float]  # a member's load and the time -> ms until it answers


class Average:
    """HAProxy's, of one member."""

    def __init__(self) -> None:
        self.count, self.sum, self.errors = 0, 0.0, 0

    def add(self, ms: float) -> None:
        """One answer more."""
        self.count += 1
        self.sum += ms - (self.sum / 512 if self.count > 512 else 0)

    def seen(self, name: str, weight: int) -> SeenMember:
        """As `show stat` has it."""
        ms = -int(-self.sum // min(self.count or 1, 512))
        return SeenMember(name, "up", 1, 0, self.count, ms, ms, errors=self.errors, user_weight=weight)


def simulate(members: Mapping[str, Took], seconds: int, errs: str = "") -> list[tuple[int, str, int]]:
    """Each change of a weight: when, whose, and to what."""
    weights = Weights(Pool("shop", PoolTable(members=NAMES, weights="dynamic")))
    counts, now, random = {name: Average() for name in members}, dict.fromkeys(members, 100), Random(26)
    changes = list[tuple[int, str, int]]()
    for at_s in range(seconds):
        for name, took in members.items():
            rate = RATE * now[name] / sum(now.values())
            for _ in range(int(rate + random.random())):
                counts[name].add(took(rate, at_s) * random.uniform(0.9, 1.1))
                counts[name].errors += name == errs
        for order in weights.orders([each.seen(name, now[name]) for name, each in counts.items()], at_s):
            _, _, server, _, weight = order.split()
            now[server.removeprefix("shop/")] = int(weight)
            changes.append((at_s, server.removeprefix("shop/"), int(weight)))
    return changes


def steady(_rate: float, _at_s: float) -> float:
    """A member with much to spare."""
    return 100


def test_members_that_are_alike_keep_their_weights_though_figures_vary() -> None:
    assert simulate(dict.fromkeys(NAMES, lambda _rate, at_s: 100 + at_s), HOUR_S) == []


def test_a_busy_member_gets_a_tenth_within_two_minutes_and_all_again_later() -> None:
    slow = Counter[int]()  # answers, by the minute

    def busy(_rate: float, at_s: float) -> float:
        if not 100 <= at_s < 1_000:
            return 100
        slow[int(at_s) // 60] += 1
        return 1_000

    changes = simulate({**dict.fromkeys(NAMES, steady), NAMES[1]: busy}, HOUR_S)
    assert {name for _, name, _ in changes} == {NAMES[1]}
    falls = [(at_s, weight) for at_s, _, weight in changes if at_s < 1_000]
    rises = [(at_s, weight) for at_s, _, weight in changes if at_s >= 1_000]
    assert [weight for _, weight in falls] == [50, 25, 12, 10]
    assert falls[-1][0] <= 100 + 120
    assert slow[2] > 60 * RATE * 0.05 > slow[3], "the 95th percentile is as ever then"
    assert [weight for _, weight in rises] == [*range(20, 101, 10)]
    assert all(later[0] - earlier[0] >= 60 for earlier, later in pairwise(rises))


def test_a_weak_member_gets_what_it_can_do_with_at_most_a_change_a_minute() -> None:
    def weak(rate: float, _at_s: float) -> float:
        return 100 / max(0.05, 1 - rate / 30)  # it can answer 30 a second, and gets slow before

    changes = simulate({**dict.fromkeys(NAMES, steady), NAMES[1]: weak}, HOUR_S)
    later = [weight for at_s, _, weight in changes if at_s > 600]
    assert len(later) <= (HOUR_S - 600) / 60
    assert all(20 <= weight <= 60 for weight in later), later


def test_a_member_that_fails_quickly_takes_nobodys_clients() -> None:
    members = {NAMES[0]: steady, NAMES[1]: lambda _rate, _at_s: 1.0}
    assert simulate(members, HOUR_S, errs=NAMES[1]) == []


def test_an_agent_that_begins_anew_goes_on_with_what_haproxy_has() -> None:
    pool = Pool("shop", PoolTable(members=NAMES, weights="dynamic", requests_at_once="auto"))
    found = zip(NAMES, (40, 10, 4), strict=True)
    members = tuple(replace(Average().seen(name, 50), at_once=at_once) for name, at_once in found)
    assert [*Weights(pool).orders(members, 0)] == []
    assert [*PoolLimits(pool).orders(SeenPool(members), 0)] == []


@pytest.mark.parametrize("before", [0, 300, 600, 5_000])
def test_it_is_known_how_long_the_last_answers_took(before: int) -> None:
    average = Average()
    for _ in range(before):
        average.add(40)
    first = Counted.of(average.seen("a", 1))
    for _ in range(100):
        average.add(200)
    assert Counted.of(average.seen("a", 1)).took_ms(first) == pytest.approx(200, abs=6)


class Worker:
    """It works on so many requests at a time, each for 100 ms; more requests wait than it ever gets."""

    def __init__(self, capacity: int) -> None:
        self.capacity, self.limit, self.at_s, self.takes_ms = capacity, Limit(), 0.0, 100.0
        self.random = Random(capacity)

    def run(self, seconds: float, *, waits: bool = True) -> list[int]:
        """Each limit that it had meanwhile."""
        limits, until_s = list[int](), self.at_s + seconds
        while self.at_s < until_s:
            self.at_s += self.limit.holds_s
            took_ms = self.takes_ms * max(1, self.limit.at_once / self.capacity if waits else 0)
            self.limit = adapt(self.limit, took_ms * self.random.uniform(0.95, 1.05), self.at_s, waits=waits)
            limits.append(self.limit.at_once)
        return limits


@pytest.mark.parametrize("capacity", [12, 50, 400])
def test_the_limit_is_found_within_a_minute_and_stays_for_days(capacity: int) -> None:
    worker = Worker(capacity)
    worker.run(60)
    limits = worker.run(DAY_S)
    enough = sum(limit >= 0.9 * capacity for limit in limits) / len(limits)
    assert enough > 0.98, "it has enough to do but for a moment every ten minutes"
    assert max(limits) <= 1.7 * capacity


def test_a_member_that_can_do_less_gets_less() -> None:
    worker = Worker(100)
    worker.run(300)
    worker.capacity = 30
    worker.run(180)
    assert 24 <= worker.limit.at_once <= 51


def test_a_member_that_is_slow_for_another_reason_isnt_throttled_too() -> None:
    worker = Worker(50)
    worker.run(300)
    worker.takes_ms = 1_000  # its database is slow
    worker.run(90)
    assert min(worker.run(400)) >= 45


def test_a_limit_that_nobody_reaches_stays() -> None:
    worker = Worker(50)
    assert {*worker.run(DAY_S, waits=False)} == {FIRST}
