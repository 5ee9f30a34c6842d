"""Tests of an instance's request statistics, which are derived from the load balancers' per-address
counters.
"""

import pytest

from agent.pools.request_stats import MAX_IDLE_S, RequestStats
from tests.kits.haproxy.test_weights_and_limits import Average


class Traffic:
    """An instance behind a model of HAProxy that is polled every 4 s."""

    def __init__(self) -> None:
        self.stats, self.average, self.now_s = RequestStats(), Average(), 0

    def serve(self, ms: int, *, per_poll: int, seconds: float) -> list[int | None]:
        """Complete requests that take `ms`, and return the reported response time after each poll."""
        reported = []
        for _ in range(int(seconds // 4)):
            self.now_s += 4
            for _ in range(per_poll):
                self.average.add(ms)
            backend = self.average.stats("a", 1)
            self.stats.update("a", backend.total + 8, backend.begins_ms, self.now_s, under_way=8)
            reported.append(self.stats.response_time_ms(self.now_s))
        return reported


def test_requests_are_summed_across_balancers_and_counter_resets() -> None:
    counts = RequestStats()
    for balancer, total in (("a", 700), ("a", 710), ("b", 5), ("b", 6), ("a", 4)):
        counts.update(balancer, total, 20, at_s=0.0)
    assert counts.requests == 10 + 1 + 4


@pytest.mark.parametrize("earlier_s", [0, 4, 200])
def test_response_time_follows_a_change_within_the_window(earlier_s: int) -> None:
    traffic = Traffic()
    traffic.serve(20, per_poll=100, seconds=earlier_s)
    assert traffic.serve(2_000, per_poll=16, seconds=16)[-1] == pytest.approx(2_000, abs=25)
    assert traffic.serve(20, per_poll=16, seconds=12)[-1] in range(21)


def test_steady_response_time_is_precise_with_few_requests() -> None:
    assert Traffic().serve(30, per_poll=1, seconds=4_000)[-1] == pytest.approx(30, abs=1)


def test_restarted_instance_does_not_inherit_previous_statistics() -> None:
    traffic = Traffic()
    traffic.stats.set_age(60_000)
    traffic.serve(9_000, per_poll=100, seconds=60)
    traffic.stats.set_age(1_000)
    assert (traffic.stats.requests, traffic.stats.response_time_ms(traffic.now_s)) == (0, None)
    assert max(ms for ms in traffic.serve(5, per_poll=1, seconds=2_000) if ms is not None) <= 5


def test_response_time_is_measured_again_after_a_reload() -> None:
    traffic = Traffic()
    traffic.serve(9_000, per_poll=100, seconds=60)
    traffic.average = Average()
    assert traffic.serve(50, per_poll=100, seconds=16) == [None, None, None, pytest.approx(50, abs=2)]


def test_response_time_of_idle_instance_is_unknown() -> None:
    traffic = Traffic()
    assert traffic.serve(9_000, per_poll=100, seconds=20)[-1]
    assert traffic.serve(9_000, per_poll=0, seconds=MAX_IDLE_S)[-1] is None


def test_balancers_are_weighted_by_their_requests() -> None:
    stats = RequestStats()
    for poll in range(13):
        stats.update("shop", 999 * poll, 20, at_s=4.0 * poll)
        stats.update("admin", poll, 5_000, at_s=4.0 * poll)
    assert stats.response_time_ms(48.0) == pytest.approx(25, abs=1)
