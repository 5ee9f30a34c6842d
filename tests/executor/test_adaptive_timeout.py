"""Tests of the health check's adaptive timeout, in virtual time and with the default settings."""

import asyncio
import selectors
from math import inf

import pytest

from agent.core.enums import Health
from agent.executor.checks.adaptive_timeout import AdaptiveTimeout, CheckTimeoutError
from agent.executor.checks.health_checks import Verdict
from recovery_kits.contract import Check


class SkippingSelector(selectors.SelectSelector):
    """A selector that advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


class Story:
    """Ten minutes of checks of a server whose latency depends on the time of the request."""

    def __init__(self, latency, *, busy_until=None, wrong_from=inf):
        self._latency = latency
        self._busy_until = busy_until
        self._wrong_from = wrong_from
        self._clock = SkippingSelector()
        self.open = 0
        self.max_open = 0
        self.failed_at = None
        self.slow_at = []
        loop = asyncio.SelectorEventLoop(self._clock)
        loop.time = lambda: self._clock.now
        loop.run_until_complete(self._monitor())
        loop.run_until_complete(asyncio.sleep(0.01))
        loop.close()

    async def _request(self, timeout_s):
        latency = self._latency(self._clock.now)
        is_right = self._clock.now < self._wrong_from and latency < timeout_s
        self.open += 1
        self.max_open = max(self.max_open, self.open)
        try:
            await asyncio.sleep(min(latency, timeout_s))
        finally:
            self.open -= 1
        return Check.ok() if is_right else Check.failed("wrong")

    async def _has_answered(self, within_s):
        return self._clock.now - within_s < self._busy_until

    async def _monitor(self):
        others = self._has_answered if self._busy_until else None
        timeout = AdaptiveTimeout(self._request, timeout_s=2, interval_s=2, has_answered_others=others)
        verdict = Verdict(fall=3, rise=2)
        while (started := self._clock.now) < 600:
            try:
                verdict.record(await timeout.run())
            except CheckTimeoutError:
                verdict.record(Check.failed("timed out"))
            if verdict.check.health is Health.FAILED and self.failed_at is None:
                self.failed_at = self._clock.now
            if timeout.is_lastingly_slow:
                self.slow_at.append(self._clock.now)
            await asyncio.sleep(started + 2 - self._clock.now)


def peak(latency, until=300):
    return lambda at: latency if 100 <= at < until else 0


@pytest.mark.parametrize("latency", [peak(3), peak(5.9), lambda at: min(at / 2, 55)])
def test_late_right_answers_cause_no_failure(latency):
    assert Story(latency).failed_at is None


def test_sudden_peak_is_survived_only_with_answers_to_other_clients():
    assert Story(peak(28)).failed_at == 106
    assert Story(peak(28), busy_until=inf).failed_at is None


@pytest.mark.parametrize(("busy_until", "failed_at"), [(None, 106), (99.9, 106), (110, 120), (inf, 134)])
def test_hung_server_fails_in_time_and_keeps_no_requests(busy_until, failed_at):
    story = Story(peak(inf, until=inf), busy_until=busy_until)
    assert (story.failed_at, story.max_open, story.open) == (failed_at, 3, 0)


def test_usual_timeout_applies_again_after_a_peak():
    assert 406 <= Story(lambda at: inf if at >= 400 else peak(3)(at)).failed_at <= 408


def test_server_that_freezes_while_it_is_very_slow_fails():
    assert 300 < Story(lambda at: inf if at >= 300 else min(at / 2, 40)).failed_at <= 340 + 124


def test_late_wrong_answers_extend_nothing():
    assert Story(peak(3), wrong_from=100).failed_at == 106


def test_wrong_answers_fail_a_slow_server():
    assert 200 < Story(peak(3), wrong_from=200).failed_at <= 212


def test_only_lasting_slowness_is_reported():
    assert Story(peak(3, until=150)).slow_at == []
    slow_at = Story(peak(3)).slow_at
    assert (slow_at[0], slow_at[-1]) == pytest.approx((160, 362), abs=4)
