"""Tests of the conditions that violate a health policy, and of the limits on the restarts that follow."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from agent.config.schema.health import HealthSetup
from agent.config.toml.time_window import parse_hours
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, Text, message
from agent.i18n import texts
from agent.plan.pools.health import (
    HealthMetrics,
    HealthRecord,
    Policy,
    PolicyMode,
    find_violation,
    is_restart_limit_reached,
    may_restart,
    record_metrics,
    record_restart,
)
from agent.pools.health_policies import HealthMonitor, PolicySubject
from tests.support.messages import english, shows
from tests.support.services import FakeClock, make_config, make_context

SHOP, AT_MS, HOUR_MS = HierarchyId("shop"), 10**12, 3_600_000
LEAK = Policy(name="leak", of=(SHOP,), memory_above=85, lasting_ms=300_000)
SUBJECT = PolicySubject(SHOP, NodeId("app-01"))


def violation(policy: Policy, record: HealthRecord, figures: HealthMetrics, at_ms: int) -> Text:
    return find_violation(policy, record, figures, at_ms) or ""


def test_high_memory_violates_policy_only_after_duration() -> None:
    full = HealthMetrics(memory=90.0)
    record = record_metrics(LEAK, HealthRecord(), full, AT_MS)
    assert violation(LEAK, record, full, AT_MS + 299_999) == ""
    assert violation(LEAK, record, full, AT_MS + 300_000) == message("breach-memory", percent=85, seconds=300)
    assert record_metrics(LEAK, record, HealthMetrics(memory=84.0), AT_MS + 1).high_memory_since_ms is None
    assert record_metrics(LEAK, record, HealthMetrics(), AT_MS + 1).high_memory_since_ms is None, (
        "what is unknown is no breach"
    )


def test_age_above_limit_violates_policy() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS)
    assert violation(old, HealthRecord(), HealthMetrics(age_ms=HOUR_MS), AT_MS) == ""
    assert violation(old, HealthRecord(), HealthMetrics(age_ms=HOUR_MS + 1), AT_MS) == message(
        "breach-age", minutes=60
    )
    assert violation(old, HealthRecord(), HealthMetrics(), AT_MS) == ""


def test_slow_responses_violate_policy_only_after_duration() -> None:
    policy = Policy(name="slow", of=(SHOP,), slower_than_ms=500, lasting_ms=60_000)
    record = record_metrics(policy, HealthRecord(), HealthMetrics(response_ms=501), AT_MS)
    assert violation(policy, record, HealthMetrics(response_ms=501), AT_MS + 59_999) == ""
    told = violation(policy, record, HealthMetrics(response_ms=501), AT_MS + 60_000)
    assert told == message("breach-slow", ms=500, seconds=60)
    for well in (HealthMetrics(response_ms=500), HealthMetrics()):
        assert violation(policy, record_metrics(policy, record, well, AT_MS + 1), well, AT_MS + 60_000) == ""


def test_request_count_above_limit_violates_policy() -> None:
    policy = Policy(name="worn", of=(SHOP,), requests_above=1_000)
    assert violation(policy, HealthRecord(), HealthMetrics(requests=1_000), AT_MS) == ""
    assert violation(policy, HealthRecord(), HealthMetrics(requests=1_001), AT_MS) == message(
        "breach-requests", count=1000
    )
    assert violation(policy, HealthRecord(), HealthMetrics(), AT_MS) == ""


def test_restarts_stop_at_max_restarts_until_subject_is_healthy() -> None:
    at_ms = AT_MS
    record = record_metrics(LEAK, HealthRecord(), HealthMetrics(memory=90.0), at_ms)
    for hours in (1, 2, 1):  # The alarm after the last restart is not delayed.
        assert may_restart(LEAK, record, at_ms)
        assert not is_restart_limit_reached(LEAK, record)
        record = record_restart(record, at_ms)
        assert not may_restart(LEAK, record, at_ms + hours * HOUR_MS - 1)
        at_ms += hours * HOUR_MS
        record = record_metrics(LEAK, record, HealthMetrics(memory=90.0), at_ms)
    # Unknown memory usage does not count as a recovery.
    for each in (HealthMetrics(memory=90.0), HealthMetrics(), HealthMetrics(memory=50.0)):
        at_ms += 10 * HOUR_MS
        record = record_metrics(LEAK, record, each, at_ms)
        assert is_restart_limit_reached(LEAK, record) is (each.memory != 50.0)


def test_age_restarts_do_not_count_toward_max_restarts() -> None:
    old, record = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS), HealthRecord()
    for hour in range(10):
        record = record_metrics(old, record, HealthMetrics(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_restart_limit_reached(old, record)
        record = record_restart(record, AT_MS + hour * HOUR_MS)


def test_age_restarts_continue_when_response_time_is_unknown() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS, slower_than_ms=100)
    record = HealthRecord()
    for hour in range(10):
        record = record_metrics(old, record, HealthMetrics(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_restart_limit_reached(old, record)
        record = record_restart(record, AT_MS + hour * HOUR_MS)


class WatchHarness:
    """A `HealthMonitor` over one instance that is too old, with a record of its notices and restarts."""

    def __init__(
        self,
        mode: PolicyMode,
        spares: str = "",
        policy: Policy | None = None,
    ) -> None:
        policy = policy or Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS, mode=mode)
        setup = HealthSetup(policy, (parse_hours(spares),) if spares else ())
        self.notices, self.restarts, self.now_ms, self.is_exempt = (
            list[str](),
            list[PolicySubject](),
            AT_MS,
            False,
        )
        self.alarms, self.japanese = list[str](), list[str]()
        clock = FakeClock(lambda: self.now_ms / 1_000)
        context = make_context("db-01", make_config(health=(setup,)), clock=clock, emit=self._emit)
        self.watch = HealthMonitor(context, self._restart, lambda *_: self.is_exempt)

    def _emit(self, kind: Kind, severity: Severity, says: Phrase) -> None:
        assert kind is Kind.UNWELL
        text = texts().render(says)
        if severity is Severity.ALARM:
            self.alarms.append(text)
        self.notices.append(text)
        self.japanese.append(texts("ja").render(says))

    async def _restart(self, _policy: Policy, thing: PolicySubject) -> None:
        self.restarts.append(thing)

    def evaluate(self) -> None:
        asyncio.run(self.watch.evaluate({SUBJECT: HealthMetrics(age_ms=2 * HOUR_MS, memory=90.0)}))


def test_monitor_mode_emits_one_notice_and_never_restarts() -> None:
    watched = WatchHarness(PolicyMode.MONITOR)
    watched.evaluate()
    watched.evaluate()
    assert watched.notices == [
        "shop on app-01 violates the health policy old: the service has been running for more than 60 min"
    ]
    assert "稼働時間が 60 分を超えました" in watched.japanese[0]
    assert watched.restarts == []


def test_automatic_mode_restarts_except_during_excluded_hours() -> None:
    now = datetime.fromtimestamp(AT_MS / 1_000, UTC)
    spared = f"{now - timedelta(hours=1):%H:%M}-{now + timedelta(hours=1):%H:%M}"
    watched = WatchHarness(PolicyMode.AUTOMATIC, spares=spared)
    watched.evaluate()
    assert watched.restarts == []
    watched = WatchHarness(PolicyMode.AUTOMATIC)
    watched.evaluate()
    watched.evaluate()
    assert watched.restarts == [SUBJECT], "once in an hour"


def test_supervised_mode_requests_approval_that_applies_once() -> None:
    watched = WatchHarness(PolicyMode.SUPERVISED)
    watched.evaluate()
    (asked,) = watched.watch.pending_tasks()
    assert shows(asked.task.question, "unwell", policy="old", then=". Restart it?")
    (told,) = watched.notices
    number = asked.task.number
    assert shows(told, "unwell", then=english("unwell-question", number=number))
    assert asyncio.run(asked.decide(True)).accepted
    assert not asyncio.run(asked.decide(True)).accepted
    assert watched.restarts == [SUBJECT]


def test_denied_restart_is_proposed_again_after_min_restart_interval() -> None:
    watched = WatchHarness(PolicyMode.SUPERVISED)
    for count in range(1, 6):
        watched.evaluate()
        assert len(watched.notices) == count
        (asked,) = watched.watch.pending_tasks()
        assert asyncio.run(asked.decide(False)).accepted
        watched.evaluate()
        assert [*watched.watch.pending_tasks()] == []
        watched.now_ms += HOUR_MS


@pytest.mark.parametrize("mode", [PolicyMode.SUPERVISED, PolicyMode.AUTOMATIC])
def test_exempt_subject_is_reported_but_not_restarted(
    mode: PolicyMode,
) -> None:
    watched = WatchHarness(mode)
    watched.is_exempt = True
    watched.evaluate()
    assert (watched.restarts, [*watched.watch.pending_tasks()]) == ([], [])
    assert watched.notices == [
        "shop on app-01 violates the health policy old: the service has been running for more than 60 min"
    ]
    watched.is_exempt = False
    watched.evaluate()
    assert len(watched.restarts) + len([*watched.watch.pending_tasks()]) == 1


def test_one_alarm_is_raised_when_restarts_do_not_help() -> None:
    watched = WatchHarness(PolicyMode.AUTOMATIC, policy=replace(LEAK, mode=PolicyMode.AUTOMATIC))
    for _ in range(10 * 12):  # Check every five minutes for ten hours.
        watched.evaluate()
        watched.now_ms += HOUR_MS // 12
    assert len(watched.restarts) == 3
    (alarm,) = watched.alarms
    assert shows(alarm, "unwell", policy="leak", then=english("unwell-hopeless", restarts=3))


def test_restart_for_slowness_is_repeated_if_it_helped_for_a_while() -> None:
    policy, slow = Policy(name="slow", of=(SHOP,), slower_than_ms=500), HealthMetrics(response_ms=900)
    record = record_restart(record_metrics(policy, HealthRecord(), slow, AT_MS), AT_MS)
    assert is_restart_limit_reached(policy, record_metrics(policy, record, slow, AT_MS + 1))
    record = record_metrics(policy, record, HealthMetrics(response_ms=100), AT_MS + 1)
    assert not is_restart_limit_reached(policy, record_metrics(policy, record, slow, AT_MS + 2))
