"""Tests each checker on a correct synthetic history, and on a variant that violates it."""

from dataclasses import replace

import pytest

from tests.soak import timeline
from tests.soak.checkers import Limits, check
from tests.soak.history import (
    Announcement,
    Command,
    Effect,
    Event,
    History,
    Notice,
    Promise,
    Read,
    Recovery,
    Reset,
    Round,
    Sighting,
    Status,
    Write,
)

# Node a serves for 10 s, and node b takes over after an outage of 50 s.
WRITES = [Write(at, at + 1, at, "a" if at < 10 else "" if at < 60 else "b") for at in range(70)]
READ = Read(71, 72, frozenset(write.number for write in WRITES if write.node))
HEALTHY = Status(70, 71, "b", "healthy", "b", has_standby=True)
PLANNED, FAULTY = Round(0, 200, "switchover", is_planned=True), Round(0, 200, "isolate", is_planned=False)
PLAN, RECOVERY = Announcement(1, 1, 30, "the plan"), Recovery(65, 75)
OPENED = Notice(20, 20, "down", is_outage=True, incident="1")
RESOLVED = replace(OPENED, start=66, end=66, is_resolved=True)
FLAPPING, RECOVERED = replace(OPENED, is_flapping=True), [RECOVERY, READ, HEALTHY]
OWNERLESS, REFUSED = Status(52, 53, "b", "healthy"), Command(1, 2, "a", "kage switchover", 1)
FIRST_PROCESS: list[Event] = [Sighting(0, 1, "a", "x"), Sighting(8, 9, "a", "x")]

# Each case has the violated check, the common events, the correct event and the wrong one.
CASES: dict[str, tuple[str, list[Event], Event | None, Event | None]] = {
    "lost write": ("durability", [], READ, replace(READ, numbers=READ.numbers - {9})),
    "two instances": ("exclusion", FIRST_PROCESS, Sighting(7, 10, "b", "y"), Sighting(4, 5, "b", "y")),
    "false health": ("health", [], replace(HEALTHY, start=20, end=21), replace(HEALTHY, start=52, end=53)),
    "healthy without owner": ("health", [], replace(OWNERLESS, is_stopped=True), OWNERLESS),
    "refusal": ("command", [], REFUSED, replace(REFUSED, must_succeed=True)),
    "early resolution": ("notification", [FAULTY, OPENED], RESOLVED, replace(RESOLVED, start=31, end=31)),
    "second outage": ("notification", [FAULTY, PLAN], None, Write(70, 80, 70, "")),
    "no takeover": ("takeover", [], Promise(9, 69, "takeover", "", "b"), Promise(9, 50, "takeover", "", "b")),
    "no rollback": (
        "rollback",
        [],
        Promise(9, 30, "rollback", "", "a"),
        Promise(11, 30, "rollback", "", "a"),
    ),
    "wrong node": ("command", [], Promise(1, 4, "command", "", "a"), Promise(1, 4, "command", "", "b")),
    "not stopped": ("command", [], Promise(10, 13, "command", "", ""), Promise(9, 12, "command", "", "")),
    "no effect": ("command", [], Effect(1, 1, "", is_observed=True), Effect(1, 1, "", is_observed=False)),
    "crash": ("command", [], None, Command(1, 2, "a", "kage", 1, "Traceback (most recent call last):")),
    "long downtime": ("plan", [PLANNED], PLAN, replace(PLAN, downtime_s=20)),
    "unannounced downtime": ("plan", [PLANNED], PLAN, None),
    "reset": ("plan", [PLANNED, PLAN], None, Reset(30, 30, "a")),
    "no service": ("recovery", [RECOVERY, HEALTHY], READ, None),
    "no standby": ("recovery", [RECOVERY, READ], HEALTHY, replace(HEALTHY, has_standby=False)),
    "no notice": ("notification", [FAULTY], OPENED, replace(OPENED, is_outage=False)),
    "late notice": ("notification", [FAULTY], OPENED, replace(OPENED, start=150, end=150)),
    "no resolution": ("notification", [FAULTY, OPENED, *RECOVERED], RESOLVED, None),
    "endless flapping": ("notification", [FLAPPING, *RECOVERED], FAULTY, replace(FAULTY, end=500)),
}


@pytest.mark.parametrize("case", CASES)
def test_checker_rejects_only_the_violating_history(case: str) -> None:
    expected, common, correct, wrong = CASES[case]
    for event, checks in ((correct, []), (wrong, [expected])):
        history = History(filter(None, [*WRITES, *common, event]))
        assert [violation.check for violation in check(history, Limits())] == checks


def test_timeline_shows_commands_changes_and_violations_in_order() -> None:
    history = History([*WRITES, Command(9, 30, "a", "kage switchover", 1, "it failed"), PLANNED])
    assert timeline.render(history, check(history, Limits()), start=5).splitlines() == [
        "     5.0  client: served by a",
        "     9.0  a$ kage switchover",
        "    10.0  client: NOT SERVED",
        "    30.0  a: exit code 1",
        "    30.0      it failed",
        "    60.0  client: served by b",
        "   200.0  VIOLATION of plan: the service was down for 50.0 s, but the plan allows 0.0 s",
    ]
