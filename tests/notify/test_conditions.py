"""Tests of the table of active conditions: its events, its masking and its bounds."""

import msgspec
import pytest

from agent.api.reports.condition_view import ConditionView
from agent.core.effects import Kind, Notice, Severity
from agent.core.text.phrases import message
from agent.notify import conditions
from agent.notify.conditions import DAY_MS, MAX_SHARED_BYTES, Conditions, condition_view, limit_for_peers


def test_only_transitions_emit_events_and_the_text_stays_current() -> None:
    events = list[Notice]()
    table = Conditions(events.append)
    for _ in range(2):
        table.set(Kind.PATH_IMPAIRED, "b", "first")
        table.set(Kind.PATH_IMPAIRED, "b", "second")
        assert [condition.text for condition in table.active()] == ["second"]
        table.clear(Kind.PATH_IMPAIRED, "b", "over")
        table.clear(Kind.PATH_IMPAIRED, "b", "over")
    expected = [(Kind.PATH_IMPAIRED, Severity.ALARM, "first"), (Kind.PATH_UP, Severity.INFO, "over")]
    assert [(event.kind, event.severity, event.text) for event in events] == expected * 2


def test_certificate_warning_is_repeated_on_a_change_and_daily(monkeypatch: pytest.MonkeyPatch) -> None:
    events = list[Notice]()
    table = Conditions(events.append)
    for at, text in ((0, "one"), (5, "one"), (10, "two"), (DAY_MS, "two"), (DAY_MS + 10, "two")):
        monkeypatch.setattr(conditions, "boottime_ms", lambda at=at: at)
        table.set(Kind.CERTIFICATE_EXPIRING, "lb", text)
    assert [event.at for event in events] == [0, 10, DAY_MS + 10]


def test_view_is_masked_bounded_and_encodable() -> None:
    table = Conditions(lambda _notice: None, lambda text: text.replace("hunter2", "***"))
    table.set(Kind.DUTY_BROKE, "job", message("task-failed", task="job", why="\udcff hunter2 " * 10_000))
    encoded = msgspec.json.encode(condition_view(table.active()[0], "a"))
    assert b"***" in encoded
    assert b"hunter2" not in encoded
    assert len(encoded) < 3_000


def test_limit_for_peers_keeps_the_worst_condition() -> None:
    view = ConditionView(node="a", kind="unwell", subject="x", text="x" * 1_000)
    shared = limit_for_peers([*[view] * 500, msgspec.structs.replace(view, state="down")])
    assert shared[0].state == "down"
    assert len(shared) * 1_000 <= MAX_SHARED_BYTES


@pytest.mark.parametrize(
    ("times_s", "needed_as", "endangers"),
    [
        ((0, 20, 44), "sync", False),
        ((0, 20, 45), "sync", True),
        ((0, 20, 45), "", False),
        ((0, 50), "sync", False),
        ((0, 20, 90, 100), "sync", False),
    ],
)
@pytest.mark.parametrize("is_quiet", [False, True])
def test_only_needed_task_that_keeps_failing_endangers_takeover(
    monkeypatch: pytest.MonkeyPatch, times_s: tuple[int, ...], needed_as: str, endangers: bool, is_quiet: bool
) -> None:
    events = list[Notice]()
    table = Conditions(events.append)
    for at_s in times_s:
        monkeypatch.setattr(conditions, "boottime_ms", lambda at_s=at_s: at_s * 1_000)
        text = message("task-failing", task="job", why="a fault")
        table.note_task_failure("job", text, lifetime_s=60, needed_as=needed_as, is_quiet=is_quiet)
    tasks = [conditions.find_endangering_task(condition_view(found, "a")) for found in table.active()]
    assert tasks == (["sync"] if endangers else [] if is_quiet else [""])
    assert [event.severity for event in events] == [Severity.ALARM] * endangers
