"""Tests of the drain procedure's state machine."""

from random import Random

import pytest

from agent.plan.pools.drain import SESSION_IDLE_S, DrainLimits, DrainProgress, Stage, Traffic

LIMITS = DrainLimits(sessions_s=300, requests_s=60)


def test_drain_waits_for_sessions_then_diverts_then_waits_for_requests() -> None:
    progress, stages = DrainProgress(since_s=0), []
    for now_s, in_flight in ((0, 1), (299, 0), (300, 0), (301, 1), (302, 0)):
        progress = progress.advance(LIMITS, Traffic(read_at_s=now_s, in_flight=in_flight), now_s)
        stages.append(progress.stage.value)
    assert stages == ["sessions", "sessions", "requests", "requests", "done"]


def test_sessions_end_early_only_after_uninterrupted_idle_period() -> None:
    limits, progress = DrainLimits(sessions_s=86_400, requests_s=60), DrainProgress(since_s=0)
    totals = (1, 2, None, 2)  # A request arrives between two polls, and later a poll fails.
    for step, total in enumerate(totals):
        now_s = step * SESSION_IDLE_S
        traffic = None if total is None else Traffic(read_at_s=now_s, total=total)
        progress = progress.advance(limits, traffic, now_s)
        assert not progress.diverts
    now_s = len(totals) * SESSION_IDLE_S
    assert progress.advance(limits, Traffic(read_at_s=now_s, total=2), now_s).diverts


def test_backend_that_is_down_has_no_sessions_to_wait_for() -> None:
    down = Traffic(read_at_s=1, has_sessions=False)
    assert DrainProgress(since_s=0).advance(LIMITS, down, 1).diverts


def test_request_that_statistics_missed_reopens_the_drain() -> None:
    done = DrainProgress(since_s=0, stage=Stage.DONE)
    assert done.advance(LIMITS, Traffic(read_at_s=5, in_flight=1), 5).stage is Stage.REQUESTS


@pytest.mark.parametrize("seed", range(20))
def test_drain_is_bounded_and_ends_early_only_without_requests(seed: int) -> None:
    random = Random(seed)
    limits = DrainLimits(random.choice((0, 30, 900)), random.choice((1, 60)))
    progress, diverted_at_s = DrainProgress(since_s=0), None
    for now_s in range(round(limits.total_s) + 1):
        known = Traffic(read_at_s=now_s - random.randrange(3), in_flight=random.randrange(9), total=now_s)
        traffic = known if random.random() < seed / 20 else None
        progress = progress.advance(limits, traffic, now_s)
        assert progress.diverts is (now_s >= limits.sessions_s)
        if diverted_at_s is None and progress.diverts:
            diverted_at_s = now_s
        if progress.stage is Stage.DONE and now_s < limits.total_s:
            assert traffic is not None
            assert diverted_at_s is not None
            assert not traffic.in_flight
            assert traffic.read_at_s > diverted_at_s
    assert progress.stage is Stage.DONE
