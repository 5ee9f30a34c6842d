"""Health policies: what breaches one, and how often something is begun anew for it."""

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


def test_memory_breaches_a_policy_only_when_it_lasts() -> None:
    full = Figures(memory=90.0)
    record = seen(LEAK, HealthRecord(), full, AT_MS)
    assert wrong(LEAK, record, full, AT_MS + 299_999) == ""
    assert wrong(LEAK, record, full, AT_MS + 300_000) == say("breach-memory", percent=85, seconds=300)
    assert seen(LEAK, record, Figures(memory=84.0), AT_MS + 1).full_since_ms is None
    assert seen(LEAK, record, Figures(), AT_MS + 1).full_since_ms is None, "what is unknown is no breach"


def test_what_is_old_breaches_a_policy() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS)
    assert wrong(old, HealthRecord(), Figures(age_ms=HOUR_MS), AT_MS) == ""
    assert wrong(old, HealthRecord(), Figures(age_ms=HOUR_MS + 1), AT_MS) == say("breach-age", minutes=60)
    assert wrong(old, HealthRecord(), Figures(), AT_MS) == ""


def test_slow_answers_breach_a_policy_only_when_they_last() -> None:
    policy = Policy(name="slow", of=(SHOP,), slower_than_ms=500, lasting_ms=60_000)
    record = seen(policy, HealthRecord(), Figures(answer_ms=501), AT_MS)
    assert wrong(policy, record, Figures(answer_ms=501), AT_MS + 59_999) == ""
    told = wrong(policy, record, Figures(answer_ms=501), AT_MS + 60_000)
    assert told == say("breach-slow", ms=500, seconds=60)
    for well in (Figures(answer_ms=500), Figures()):
        assert wrong(policy, seen(policy, record, well, AT_MS + 1), well, AT_MS + 60_000) == ""


def test_many_requests_breach_a_policy() -> None:
    policy = Policy(name="worn", of=(SHOP,), requests_above=1_000)
    assert wrong(policy, HealthRecord(), Figures(requests=1_000), AT_MS) == ""
    assert wrong(policy, HealthRecord(), Figures(requests=1_001), AT_MS) == say("breach-requests", count=1000)
    assert wrong(policy, HealthRecord(), Figures(), AT_MS) == ""


def test_what_new_starts_dont_help_is_left_alone_until_it_was_well_for_long() -> None:
    at_ms = AT_MS
    record = seen(LEAK, HealthRecord(), Figures(memory=90.0), at_ms)
    for _ in range(LEAK.restarts_most):
        assert is_due(LEAK, record, at_ms)
        assert not is_hopeless(LEAK, record)
        record = restarted(record, at_ms)
        assert not is_due(LEAK, record, at_ms + HOUR_MS - 1)
        at_ms += HOUR_MS
        record = seen(LEAK, record, Figures(memory=90.0), at_ms)
    for each in (Figures(memory=90.0), Figures(), Figures(memory=50.0)):  # None: it may be as full as ever
        at_ms += 10 * HOUR_MS
        record = seen(LEAK, record, each, at_ms)
        assert is_hopeless(LEAK, record) is (each.memory != 50.0)


def test_what_a_new_start_helps_for_long_enough_gets_the_next_one_as_well() -> None:
    old, record = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS), HealthRecord()
    for hour in range(10):
        record = seen(old, record, Figures(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_hopeless(old, record)
        record = restarted(record, AT_MS + hour * HOUR_MS)


def test_new_starts_for_its_age_never_count_as_no_help_though_nobody_asked_it_for_a_while() -> None:
    old = Policy(name="old", of=(SHOP,), older_than_ms=HOUR_MS, slower_than_ms=100)
    record = HealthRecord()
    for hour in range(10):
        record = seen(old, record, Figures(age_ms=HOUR_MS + 1), AT_MS + hour * HOUR_MS)
        assert not is_hopeless(old, record)
        record = restarted(record, AT_MS + hour * HOUR_MS)


class Watched:
    """A watch over one thing that is old, and what it did."""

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


def test_a_policy_that_monitors_tells_once() -> None:
    watched = Watched(PolicyMode.MONITOR)
    watched.look()
    watched.look()
    assert watched.told == ["shop on app-01: it has run for more than 60 min (health policy old)"]
    assert "稼働時間が 60 分を超えました" in watched.japanese[0]
    assert watched.begun == []


def test_an_automatic_one_begins_it_anew_but_not_at_hours_that_are_spared() -> None:
    now = datetime.fromtimestamp(AT_MS / 1_000, UTC)
    spared = f"{now - timedelta(hours=1):%H:%M}-{now + timedelta(hours=1):%H:%M}"
    watched = Watched(PolicyMode.AUTOMATIC, spares=spared)
    watched.look()
    assert watched.begun == []
    watched = Watched(PolicyMode.AUTOMATIC)
    watched.look()
    watched.look()
    assert watched.begun == [THING], "once in an hour"


def test_a_supervised_one_asks_and_an_answer_counts_once() -> None:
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


def test_who_refuses_is_asked_again_after_the_time_between_two() -> None:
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
def test_what_operators_want_left_alone_is_only_told(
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


def test_there_is_one_alarm_when_new_starts_dont_help() -> None:
    watched = Watched(PolicyMode.AUTOMATIC, policy=replace(LEAK, mode=PolicyMode.AUTOMATIC))
    for _ in range(10 * 12):  # every five minutes, for ten hours
        watched.look()
        watched.now_ms += HOUR_MS // 12
    assert len(watched.begun) == 3
    (alarm,) = watched.alarms
    assert shows(alarm, "unwell", policy="leak", then=english("unwell-hopeless", restarts=3))
