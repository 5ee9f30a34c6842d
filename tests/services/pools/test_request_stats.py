"""Tests of an instance's request statistics, which are derived from the load balancers' per-address
counters.
"""

from __future__ import annotations

from agent.services.pools.request_stats import LATELY_S, OWN, Counts


def test_requests_are_summed_across_balancers_and_counter_resets() -> None:
    counts = Counts()
    for balancer, total in (("a", 700), ("a", 710), ("b", 5), ("b", 6), ("a", 4)):
        counts.take(balancer, total, 20, at_s=0.0)
    assert counts.requests == 10 + 1 + 4


def test_restarted_instance_does_not_inherit_previous_statistics() -> None:
    counts = Counts()
    counts.take("a", 0, 9_000, at_s=0.0)
    counts.aged(60_000)
    counts.take("a", OWN, 9_000, at_s=1.0)
    assert (counts.requests, counts.answer_ms(1.0)) == (OWN, 9_000)
    counts.aged(1_000)
    assert (counts.requests, counts.answer_ms(1.0)) == (0, None)
    counts.take("a", 2 * OWN - 1, 300, at_s=2.0)
    assert counts.answer_ms(2.0) is None, "some in the average are the other one's"
    counts.take("a", 2 * OWN, 200, at_s=3.0)
    assert counts.answer_ms(3.0) == 200


def test_response_time_of_idle_instance_is_unknown() -> None:
    counts = Counts()
    counts.take("a", 0, 9_000, at_s=0.0)
    counts.take("a", OWN, 9_000, at_s=0.0)
    counts.take("a", OWN, 9_000, at_s=LATELY_S)
    assert counts.answer_ms(LATELY_S) is None
