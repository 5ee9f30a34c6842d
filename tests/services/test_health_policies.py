"""Tests of the conditions that violate a health policy, and of the limits on the restarts that follow."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from agent.config.schema.health import HealthSetup
from agent.config.toml.time_window import parse_hours
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import Phrase, Words, say
from agent.i18n import texts
from agent.pools.health import (
    Figures,
    HealthRecord,
    Policy,
    PolicyMode,
    breach,
    is_due,
    is_hopeless,
    restarted,
    seen,
)
from agent.services.health_policies import HealthWatch, PolicySubject
from tests.support.messages import english, shows
from tests.support.services import FakeClock, make_config, make_context

SHOP, AT_MS, HOUR_MS = HierarchyId("shop"), 10**12, 3_600_000
LEAK = Policy(name="leak", of=(SHOP,), memory_above=85, lasting_ms=300_000)
THING = PolicySubject(SHOP, NodeId("app-01"))


def wrong(policy: Policy, record: HealthRecord, figures: Figures, at_ms: int) -> Words:
    return breach(policy, record, figures, at_ms) or ""


def test_high_memory_violates_policy_only_after_duration() -> None:
    full = Figures(memory=90.0)
    record = seen(LEAK, HealthRecord(), full, AT_MS)
    assert wrong(LEAK, record, full, AT_MS + 299_999) == ""
    assert wrong(LEAK, record, full, AT_MS + 300_000) == say("breach-memory", percent=85, seconds=300)
    assert seen(LEAK, record, Figures(memory=84.0), AT_MS + 1).full_since_ms is None
    assert seen(LEAK, record, Figures(), AT_MS + 1).full_since_ms is None, "what is unknown is no breach"


def test_age_above_limit_violates_policy() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS)
    assert wrong(old, HealthRecord(), Figures(age_ms=HOUR_MS), AT_MS) == ""
    assert wrong(old, HealthRecord(), Figures(age_ms=HOUR_MS + 1), AT_MS) == say("breach-age", minutes=60)
    assert wrong(old, HealthRecord(), Figures(), AT_MS) == ""


def test_slow_responses_violate_policy_only_after_duration() -> None:
    policy = Policy(name="slow", of=(SHOP,), slower_than_ms=500, lasting_ms=60_000)
    record = seen(policy, HealthRecord(), Figures(answer_ms=501), AT_MS)
    assert wrong(policy, record, Figures(answer_ms=501), AT_MS + 59_999) == ""
    told = wrong(policy, record, Figures(answer_ms=501), AT_MS + 60_000)
    assert told == say("breach-slow", ms=500, seconds=60)
    for well in (Figures(answer_ms=500), Figures()):
        assert wrong(policy, seen(policy, record, well, AT_MS + 1), well, AT_MS + 60_000) == ""


def test_request_count_above_limit_violates_policy() -> None:
    policy = Policy(name="worn", of=(SHOP,), requests_above=1_000)
    assert wrong(policy, HealthRecord(), Figures(requests=1_000), AT_MS) == ""
    assert wrong(policy, HealthRecord(), Figures(requests=1_001), AT_MS) == say("breach-requests", count=1000)
    assert wrong(policy, HealthRecord(), Figures(), AT_MS) == ""


def test_restarts_stop_at_max_restarts_until_subject_is_healthy() -> None:
    at_ms = AT_MS
    record = seen(LEAK, HealthRecord(), Figures(memory=90.0), at_ms)
    for _ in range(LEAK.restarts_most):
        assert is_due(LEAK, record, at_ms)
        assert not is_hopeless(LEAK, record)
        record = restarted(record, at_ms)
        assert not is_due(LEAK, record, at_ms + HOUR_MS - 1)
        at_ms += HOUR_MS
        record = seen(LEAK, record, Figures(memory=90.0), at_ms)
    # Unknown memory usage does not count as a recovery.
    for each in (Figures(memory=90.0), Figures(), Figures(memory=50.0)):
        at_ms += 10 * HOUR_MS
        record = seen(LEAK, record, each, at_ms)
        assert is_hopeless(LEAK, record) is (each.memory != 50.0)


def test_age_restarts_do_not_count_toward_max_restarts() -> None:
    old, record = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS), HealthRecord()
    for hour in range(10):
        record = seen(old, record, Figures(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_hopeless(old, record)
        record = restarted(record, AT_MS + hour * HOUR_MS)


def test_age_restarts_continue_when_response_time_is_unknown() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS, slower_than_ms=100)
    record = HealthRecord()
    for hour in range(10):
        record = seen(old, record, Figures(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_hopeless(old, record)
        record = restarted(record, AT_MS + hour * HOUR_MS)


class Watched:
    """A `HealthWatch` over one instance that is too old, with a record of its notices and restarts."""

    def __init__(
        self,
        mode: PolicyMode,
        spares: str = "",
        policy: Policy | None = None,
    ) -> None:
        policy = policy or Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS, mode=mode)
        setup = HealthSetup(policy, (parse_hours(spares),) if spares else ())
        self.told, self.begun, self.now_ms, self.spares = list[str](), list[PolicySubject](), AT_MS, False
        self.alarms, self.japanese = list[str](), list[str]()
        clock = FakeClock(lambda: self.now_ms / 1_000)
        context = make_context("db-01", make_config(health=(setup,)), clock=clock, emit=self._tell)
        self.watch = HealthWatch(context, self._begin, lambda *_: self.spares)

    def _tell(self, kind: Kind, severity: Severity, says: Phrase) -> None:
        assert kind is Kind.UNWELL
        text = texts().tell(says)
        if severity is Severity.ALARM:
            self.alarms.append(text)
        self.told.append(text)
        self.japanese.append(texts("ja").tell(says))

    async def _begin(self, _policy: Policy, thing: PolicySubject) -> None:
        self.begun.append(thing)

    def look(self) -> None:
        asyncio.run(self.watch.look({THING: Figures(age_ms=2 * HOUR_MS, memory=90.0)}))


def test_monitor_mode_emits_one_notice_and_never_restarts() -> None:
    watched = Watched(PolicyMode.MONITOR)
    watched.look()
    watched.look()
    assert watched.told == ["shop on app-01: it has run for more than 60 min (health policy old)"]
    assert "稼働時間が 60 分を超えました" in watched.japanese[0]
    assert watched.begun == []


def test_automatic_mode_restarts_except_during_excluded_hours() -> None:
    now = datetime.fromtimestamp(AT_MS / 1_000, UTC)
    spared = f"{now - timedelta(hours=1):%H:%M}-{now + timedelta(hours=1):%H:%M}"
    watched = Watched(PolicyMode.AUTOMATIC, spares=spared)
    watched.look()
    assert watched.begun == []
    watched = Watched(PolicyMode.AUTOMATIC)
    watched.look()
    watched.look()
    assert watched.begun == [THING], "once in an hour"


def test_supervised_mode_requests_approval_that_applies_once() -> None:
    watched = Watched(PolicyMode.SUPERVISED)
    watched.look()
    (asked,) = watched.watch.open()
    assert shows(asked.task.question, "unwell", policy="old", then=". Restart it?")
    (told,) = watched.told
    number = asked.task.number
    assert shows(told, "unwell", then=english("unwell-question", number=number))
    assert asyncio.run(asked.take(True)).accepted
    assert not asyncio.run(asked.take(True)).accepted
    assert watched.begun == [THING]


def test_denied_restart_is_proposed_again_after_min_restart_interval() -> None:
    watched = Watched(PolicyMode.SUPERVISED)
    for count in range(1, 6):
        watched.look()
        assert len(watched.told) == count
        (asked,) = watched.watch.open()
        assert asyncio.run(asked.take(False)).accepted
        watched.look()
        assert [*watched.watch.open()] == []
        watched.now_ms += HOUR_MS


@pytest.mark.parametrize("mode", [PolicyMode.SUPERVISED, PolicyMode.AUTOMATIC])
def test_exempt_subject_is_reported_but_not_restarted(
    mode: PolicyMode,
) -> None:
    watched = Watched(mode)
    watched.spares = True
    watched.look()
    assert (watched.begun, [*watched.watch.open()]) == ([], [])
    assert watched.told == ["shop on app-01: it has run for more than 60 min (health policy old)"]
    watched.spares = False
    watched.look()
    assert len(watched.begun) + len([*watched.watch.open()]) == 1


def test_one_alarm_is_raised_when_restarts_do_not_help() -> None:
    watched = Watched(PolicyMode.AUTOMATIC, policy=replace(LEAK, mode=PolicyMode.AUTOMATIC))
    for _ in range(10 * 12):  # Check every five minutes for ten hours.
        watched.look()
        watched.now_ms += HOUR_MS // 12
    assert len(watched.begun) == 3
    (alarm,) = watched.alarms
    assert shows(alarm, "unwell", policy="leak", then=english("unwell-hopeless", restarts=3))
