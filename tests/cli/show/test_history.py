"""Tests for `kage events`, `kage timeline` and `kage report`, which show the history of the whole cluster
from any node.
"""

import json
from argparse import ArgumentTypeError
from datetime import datetime

import pytest
from msgspec.structs import replace

from agent.api.reports import AvailabilityReport, AvailabilityView, SourceView, SpanView
from agent.cli.show.report import report_page
from agent.cli.ui import times
from agent.cli.ui.times import Moment, parse_moment, time_range
from agent.core.text.durations import format_length
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.cli.golden_text import assert_matches_golden


def timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.fixture(autouse=True)
def _it_is_half_past_nine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(times.time, "time", lambda: timestamp("2026-12-24 09:30"))


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("2h", "2026-12-24 07:30"),
        ("1h30min", "2026-12-24 08:00"),
        ("7d", "2026-12-17 09:30"),
        ("03:00", "2026-12-24 03:00"),
        ("22:15:30", "2026-12-23 22:15:30"),
        ("2026-12-01", "2026-12-01 00:00"),
        ("2026-12-01 14:30", "2026-12-01 14:30"),
        ("2026-12-01T14:30:05", "2026-12-01 14:30:05"),
    ],
)
def test_parse_moment_accepts_durations_times_and_dates(text: str, meant: str) -> None:
    assert parse_moment(text).time == timestamp(meant)


@pytest.mark.parametrize("text", ["", "yesterday", "25:00", "2026-13-01", "2 weeks", "-2h", "12"])
def test_parse_moment_rejects_invalid_time(text: str) -> None:
    with pytest.raises(ArgumentTypeError, match=r"invalid time .* expected a value such as"):
        parse_moment(text)


def test_time_range_can_span_midnight() -> None:
    assert time_range(parse_moment("22:00"), parse_moment("02:00")) == (
        timestamp("2026-12-23 22:00"),
        timestamp("2026-12-24 02:00"),
    )
    assert time_range(parse_moment("08:00"), parse_moment("09:45")) == (
        timestamp("2026-12-24 08:00"),
        timestamp("2026-12-24 09:45"),
    )
    assert time_range(Moment(5.0), None) == (5.0, None)


def test_events_within_clock_skew_are_marked_as_uncertain_order(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    first = event(1)
    agent.stored_events = [
        first,
        replace(first, id=7, node="db-02", time=first.time + 0.05),
        replace(first, id=8, node="db-02", time=first.time + 0.25),
        replace(first, id=2, time=first.time + 0.5),
    ]
    assert kage("events") == 0
    marks = [line[:25].partition(".")[2] for line in capsys.readouterr().out.splitlines()]
    assert marks == ["000  ", "050~ ", "250  ", "500  "]


def test_history_warns_about_unreachable_nodes_and_clock_offset(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.stored_events = [event(1)]
    agent.peer_sources = [
        SourceView(node="db-02", trouble="the node is unreachable", until_time=timestamp("2026-12-24 03:00")),
        SourceView(node="db-03", trouble="no response within 1 s"),
        SourceView(node="db-04", clock_ahead_ms=-5_200),
    ]
    for verb in ("events", "timeline"):
        assert kage(verb) == 0
        said = capsys.readouterr()
        assert said.out
        clock = "kage: the clock of db-04 is 5.2 s behind this node's clock, "
        assert said.err.splitlines() == [
            (
                "kage: db-02: the node is unreachable; that node's events are "
                "available only up to 2026-12-24 03:00:00"
            ),
            "kage: db-03: no response within 1 s; none of that node's events are available on this node",
            clock + "so the timestamps of its events are offset by that amount",
            "  hint: run `kage doctor` on both nodes to check clock synchronization",
        ]
        assert kage(verb, "--here") == 0
        assert capsys.readouterr().err == ""


def test_since_raises_default_event_limit_to_1000(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.stored_events = [event(number) for number in range(1, 1_051)]
    assert kage("events") == 0
    assert len(capsys.readouterr().out.splitlines()) == 20
    assert kage("events", "--since", "2026-11-18") == 0
    said = capsys.readouterr()
    assert len(said.out.splitlines()) == 1_000
    assert "50 earlier events were omitted" in said.err
    assert kage("events", "--since", "2026-11-18", "--limit", "20") == 0
    assert len(capsys.readouterr().out.splitlines()) == 20


def test_events_reports_when_no_event_matches(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.stored_events = [event(1)]
    assert kage("events", "--of", "nobody") == 0
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err == "kage: no matching events\n  hint: `kage status` lists the names that --of accepts\n"


def test_availability_report_matches_golden_file() -> None:
    spans = [
        SpanView(
            since_time=1_795_000_000.0,
            until_time=1_795_000_002.25,
            length_s=2.25,
            kind="failure",
            why="db-01: silent on every comm path for 2000 ms",
        ),
        SpanView(
            since_time=1_795_100_000.0,
            until_time=1_795_110_920.0,
            length_s=10_920.0,
            kind="unknown",
            why="no agent ran on any node",
        ),
        SpanView(
            since_time=1_795_200_000.0,
            until_time=None,
            length_s=90.0,
            kind="planned",
            why="taking it out of service: an operator requested it",
        ),
    ]
    view = AvailabilityView(
        hierarchy="groupware",
        percent=99.9996,
        in_service_s=500_000.0,
        failure_s=2.25,
        planned_s=90.0,
        unknown_s=10_920.0,
        spans=spans,
    )
    new = AvailabilityView(
        hierarchy="batch",
        percent=None,
        in_service_s=0.0,
        failure_s=0.0,
        planned_s=0.0,
        unknown_s=5.0,
        spans=[],
    )
    report = AvailabilityReport(
        cluster="garoon",
        since_time=timestamp("2026-11-01"),
        until_time=timestamp("2026-12-01"),
        hierarchies=[view, new],
        nodes=[],
    )
    assert_matches_golden("report", lambda _terminal: report_page(report))


def test_report_covers_current_or_named_month(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [replace(agent.status(), time=timestamp("2026-12-24 09:30"))]
    for options, since, until in (
        ((), "2026-12-01", "2026-12-24 09:30"),
        (("--month",), "2026-12-01", "2026-12-24 09:30"),
        (("--month", "2026-10"), "2026-10-01", "2026-11-01"),
    ):
        assert kage("report", *options, "--json") == 0
        told = json.loads(capsys.readouterr().out)
        assert (told["since_time"], told["until_time"]) == (timestamp(since), timestamp(until))
        assert [each["hierarchy"] for each in told["hierarchies"]] == ["groupware"]
    assert kage("report", "--month", "2027-01") == 2
    assert "is in the future" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("length_s", "text"),
    [
        (0.04, "0.0 s"),
        (2.25, "2.2 s"),
        (61, "1 min 1 s"),
        (3_600, "1 h"),
        (90_061, "1 d 1 h"),
        (86_405, "1 d"),
    ],
)
def test_duration_is_formatted_with_two_largest_units(length_s: float, text: str) -> None:
    assert format_length(length_s) == text
