"""Tests that `kage config` follows a pending change, and that its exit code and JSON state the result."""

import json
import time
from pathlib import Path

import pytest

from agent.api.client import AgentClient
from agent.api.reports import ChangeReport
from agent.core.ids import NodeId
from agent.reconfig.progress import ChangeResult
from agent.reconfig.protocol import State
from agent.runtime.request_status import Status
from agent.terminal.waiting.config_changes import follow_change
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage

pytestmark = pytest.mark.slow

CHANGE = "2-0123456789ab"
PENDING = ChangeResult(
    Status.PENDING,
    "a: stopping\nThe change is pending. Run `kage config wait`.",
    ("risky",),
    change=CHANGE,
    states={NodeId("a"): State.COMMITTING},
    timeout_s=60.0,
)
EARLIER = ChangeResult(Status.DONE, "a: ended", change="1-0123456789ab")  # A rollback first asks for this.


@pytest.mark.parametrize("command", [("rollback", "1"), ("wait",), ("wait", CHANGE)])
@pytest.mark.parametrize(
    ("status", "outcome", "code"), [(Status.DONE, "applied", 0), (Status.REJECTED, "rejected", 1)]
)
def test_pending_change_is_followed_to_its_end(
    *,
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    command: tuple[str, ...],
    status: Status,
    outcome: str,
    code: int,
) -> None:
    agent.change_results = [PENDING, ChangeResult(status, "a: ended", change=CHANGE)]
    if command[0] == "rollback":
        agent.change_results.insert(0, EARLIER)
    assert kage("config", *command, "--json") == code
    report = json.loads(capsys.readouterr().out)
    assert (report["outcome"], report["accepted"]) == (outcome, code == 0)
    assert report["text"] == ("a: ended" if code else "a: ended\nwarning: risky")


def test_poll_that_a_restarting_agent_abandons_is_repeated(agent: FakeAgent, kage: Kage) -> None:
    agent.change_results = [
        EARLIER,
        PENDING,
        TimeoutError(),
        ChangeResult(Status.DONE, "a: ended", change=CHANGE),
    ]
    assert kage("config", "rollback", "1") == 0


def test_change_that_stays_pending_exits_4(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.change_results = [PENDING]
    assert kage("config", "rollback", "1", "--timeout", "100ms", "--json") == 4
    report = json.loads(capsys.readouterr().out)
    assert (report["outcome"], report["change"], report["nodes"]) == ("pending", CHANGE, {"a": "committing"})


@pytest.mark.usefixtures("agent")
@pytest.mark.parametrize("change", ["latest", "reload", "typo"])
def test_unknown_change_is_an_error(kage: Kage, capsys: pytest.CaptureFixture[str], change: str) -> None:
    assert kage("config", "wait", change) == 1
    assert f'knows no configuration change "{change}"' in capsys.readouterr().err


def test_result_keeps_notes_of_first_response_but_not_its_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    first = ChangeReport(
        accepted=True,
        text="Any wording.\nwarning: w",
        outcome="pending",
        nodes={"a": "committing"},
        notes=["warning: w"],
    )
    last = ChangeReport(accepted=True, text="a: active", outcome="applied")
    monkeypatch.setattr(AgentClient, "config_change", lambda *_: last)
    report = follow_change(Path("unused"), first, time.monotonic(), timeout_ms=60_000, json=True)
    assert report.text == "a: active\nwarning: w"
