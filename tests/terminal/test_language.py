"""Tests for KAGE_LANG, which selects the language of events, timelines and verdicts. JSON output stays in
English.
"""

import json

import pytest
from msgspec.structs import replace

from agent.api.reports import TimelineReport
from agent.core.text.phrases import message
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage

Output = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _japanese(agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KAGE_LANG", "ja_JP.UTF-8")
    agent.stored_events = [
        event(1, "info", "of the first release"),
        replace(event(2, "info", "b is in sync again"), phrase=message("in-sync", node="b")),
    ]


def test_only_events_with_phrase_are_translated(kage: Kage, capsys: Output) -> None:
    assert kage("events") == 0
    first, second = capsys.readouterr().out.splitlines()
    assert "of the first release" in first
    assert "b は再び同期しています" in second


def test_json_events_keep_english_text_and_phrase(kage: Kage, capsys: Output) -> None:
    assert kage("events", "--json") == 0
    last = json.loads(capsys.readouterr().out)[-1]
    assert (last["text"], last["phrase"]) == ("b is in sync again", {"id": "in-sync", "node": "b"})


def test_status_begins_with_a_translated_verdict(kage: Kage, capsys: Output) -> None:
    kage("status")
    assert " は、db-01 で稼働中です" in capsys.readouterr().out.splitlines()[0]


def test_a_timeline_has_a_translated_heading(agent: FakeAgent, kage: Kage, capsys: Output) -> None:
    agent.stored_timelines = [
        TimelineReport(
            hierarchy="app",
            node="db-01",
            cause="failover",
            why="its owner is lost",
            reason="owner-lost",
            start_time=0,
            total_ms=5,
            complete=True,
            steps=[],
        )
    ]
    assert kage("timeline") == 0
    heading, why = capsys.readouterr().out.splitlines()
    assert heading.startswith("app の db-01 へのフェイルオーバー")
    assert why.strip() == "所有ノードとの通信途絶"


def test_unknown_language_warns_once_and_falls_back_to_english(
    kage: Kage, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KAGE_LANG", "jp")
    assert kage("events") == 0
    out, err = capsys.readouterr()
    assert "b is in sync again" in out
    assert err.count("unsupported KAGE_LANG 'jp'") == 1
    assert "set KAGE_LANG to en or ja" in err
