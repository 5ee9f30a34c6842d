"""Tests of dynamic weights and adaptive concurrency limits against simulated backends."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.haproxy.latency import BackendCounters
from recovery_kits.haproxy.limits import INITIAL_LIMIT, ConcurrencyLimit, PoolLimits, adapt
from recovery_kits.haproxy.members import BackendStats, PoolStats
from recovery_kits.haproxy.weights import PoolWeights

NAMES = ("10.0.3.21:80", "10.0.3.22:80", "10.0.3.23:80")
RATE = 100  # Requests per second, distributed by weight.
HOUR_S, DAY_S = 3_600, 86_400
LatencyModel = Callable[[float, float], float]  # Maps request rate and time to response time in ms.


class Average:
    """A model of HAProxy's sliding average of one backend's response time."""

    def __init__(self) -> None:
        self.count, self.sum, self.errors = 0, 0.0, 0

    def add(self, ms: float) -> None:
        """Record one response time."""
        self.count += 1
        self.sum += ms - (self.sum / 512 if self.count > 512 else 0)

    def stats(self, name: str, weight: int) -> BackendStats:
        """Return the backend's statistics as `show stat` would report them."""
        ms = -int(-self.sum // min(self.count or 1, 512))
        return BackendStats(name, "up", 1, 0, self.count, ms, ms, errors=self.errors, user_weight=weight)


def simulate(members: Mapping[str, LatencyModel], seconds: int, errs: str = "") -> list[tuple[int, str, int]]:
    """Simulate traffic and return each weight change as (second, backend, new weight).

    Every response of the backend named by `errs` counts as an error.
    """
    weights = PoolWeights(Pool("shop", PoolTable(members=NAMES, weights="dynamic")))
    counts, now, random = {name: Average() for name in members}, dict.fromkeys(members, 100), Random(26)
    changes = list[tuple[int, str, int]]()
    for at_s in range(seconds):
        for name, took in members.items():
            rate = RATE * now[name] / sum(now.values())
            for _ in range(int(rate + random.random())):
                counts[name].add(took(rate, at_s) * random.uniform(0.9, 1.1))
                counts[name].errors += name == errs
        for order in weights.commands([each.stats(name, now[name]) for name, each in counts.items()], at_s):
            _, _, server, _, weight = order.split()
            now[server.removeprefix("shop/")] = int(weight)
            changes.append((at_s, server.removeprefix("shop/"), int(weight)))
    return changes


def steady(_rate: float, _at_s: float) -> float:
    """Model a backend whose response time does not depend on its load."""
    return 100


def test_equal_backends_keep_weights_despite_varying_latency() -> None:
    assert simulate(dict.fromkeys(NAMES, lambda _rate, at_s: 100 + at_s), HOUR_S) == []


def test_slow_backend_weight_drops_to_tenth_and_recovers() -> None:
    slow = Counter[int]()  # Slow responses per minute.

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


def test_weak_backend_weight_settles_with_one_change_per_minute() -> None:
    def weak(rate: float, _at_s: float) -> float:
        return 100 / max(0.05, 1 - rate / 30)  # It saturates at 30 requests per second.

    changes = simulate({**dict.fromkeys(NAMES, steady), NAMES[1]: weak}, HOUR_S)
    later = [weight for at_s, _, weight in changes if at_s > 600]
    assert len(later) <= (HOUR_S - 600) / 60
    assert all(20 <= weight <= 60 for weight in later), later


def test_fast_failing_backend_does_not_change_weights() -> None:
    members = {NAMES[0]: steady, NAMES[1]: lambda _rate, _at_s: 1.0}
    assert simulate(members, HOUR_S, errs=NAMES[1]) == []


def test_restarted_agent_keeps_current_weights_and_limits() -> None:
    pool = Pool("shop", PoolTable(members=NAMES, weights="dynamic", requests_at_once="auto"))
    found = zip(NAMES, (40, 10, 4), strict=True)
    members = tuple(replace(Average().stats(name, 50), at_once=at_once) for name, at_once in found)
    assert [*PoolWeights(pool).commands(members, 0)] == []
    assert [*PoolLimits(pool).commands(PoolStats(members), 0)] == []


@pytest.mark.parametrize("before", [0, 300, 600, 5_000])
def test_recent_latency_is_derived_from_sliding_average(before: int) -> None:
    average = Average()
    for _ in range(before):
        average.add(40)
    first = BackendCounters.from_stats(average.stats("a", 1))
    for _ in range(100):
        average.add(200)
    assert BackendCounters.from_stats(average.stats("a", 1)).mean_response_ms(first) == pytest.approx(
        200, abs=6
    )


class SimulatedBackend:
    """A simulated backend that processes `capacity` requests concurrently, each in 100 ms, from an endless
    queue.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity, self.limit, self.at_s, self.takes_ms = capacity, ConcurrencyLimit(), 0.0, 100.0
        self.random = Random(capacity)

    def run(self, seconds: float, *, waits: bool = True) -> list[int]:
        """Simulate `seconds` of traffic and return the successive concurrency limits."""
        limits, until_s = list[int](), self.at_s + seconds
        while self.at_s < until_s:
            self.at_s += self.limit.adjust_interval_s
            took_ms = self.takes_ms * max(1, self.limit.max_concurrent / self.capacity if waits else 0)
            self.limit = adapt(
                self.limit, took_ms * self.random.uniform(0.95, 1.05), self.at_s, saturated=waits
            )
            limits.append(self.limit.max_concurrent)
        return limits


@pytest.mark.parametrize("capacity", [12, 50, 400])
def test_concurrency_limit_converges_within_minute_and_stays_stable(capacity: int) -> None:
    worker = SimulatedBackend(capacity)
    worker.run(60)
    limits = worker.run(DAY_S)
    enough = sum(limit >= 0.9 * capacity for limit in limits) / len(limits)
    assert enough > 0.98, "it has enough to do but for a moment every ten minutes"
    assert max(limits) <= 1.7 * capacity


def test_concurrency_limit_follows_reduced_capacity() -> None:
    worker = SimulatedBackend(100)
    worker.run(300)
    worker.capacity = 30
    worker.run(180)
    assert 24 <= worker.limit.max_concurrent <= 51


def test_load_independent_slowdown_does_not_lower_concurrency_limit() -> None:
    worker = SimulatedBackend(50)
    worker.run(300)
    worker.takes_ms = 1_000  # The backend's database is slow.
    worker.run(90)
    assert min(worker.run(400)) >= 45


def test_concurrency_limit_is_unchanged_while_nothing_queues() -> None:
    worker = SimulatedBackend(50)
    assert {*worker.run(DAY_S, waits=False)} == {INITIAL_LIMIT}
