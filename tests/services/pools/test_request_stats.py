"""Tests of an instance's request statistics, which are derived from the load balancers' per-address
counters.
"""

from __future__ import annotations

from agent.services.pools.request_stats import MAX_IDLE_S, MIN_REQUESTS, RequestStats


def test_requests_are_summed_across_balancers_and_counter_resets() -> None:
    counts = RequestStats()
    for balancer, total in (("a", 700), ("a", 710), ("b", 5), ("b", 6), ("a", 4)):
        counts.update(balancer, total, 20, at_s=0.0)
    assert counts.requests == 10 + 1 + 4


def test_restarted_instance_does_not_inherit_previous_statistics() -> None:
    counts = RequestStats()
    counts.update("a", 0, 9_000, at_s=0.0)
    counts.set_age(60_000)
    counts.update("a", MIN_REQUESTS, 9_000, at_s=1.0)
    assert (counts.requests, counts.response_time_ms(1.0)) == (MIN_REQUESTS, 9_000)
    counts.set_age(1_000)
    assert (counts.requests, counts.response_time_ms(1.0)) == (0, None)
    counts.update("a", 2 * MIN_REQUESTS - 1, 300, at_s=2.0)
    assert counts.response_time_ms(2.0) is None, "some in the average are the other one's"
    counts.update("a", 2 * MIN_REQUESTS, 200, at_s=3.0)
    assert counts.response_time_ms(3.0) == 200


def test_response_time_of_idle_instance_is_unknown() -> None:
    counts = RequestStats()
    counts.update("a", 0, 9_000, at_s=0.0)
    counts.update("a", MIN_REQUESTS, 9_000, at_s=0.0)
    counts.update("a", MIN_REQUESTS, 9_000, at_s=MAX_IDLE_S)
    assert counts.response_time_ms(MAX_IDLE_S) is None
