"""Tests for `kage tasks`, `kage accept` and `kage deny`, which list and decide pending operator approvals."""

import pytest

from agent.api.reports import AnswerReport, TaskView
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage


def test_tasks_are_listed_with_default_decision_and_deadline(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("tasks") == 0
    question = "db-01 is lost. Shall db-02 take groupware over?"
    agent.pending_tasks = [
        TaskView(number=4711, node="db-02", question=question, default=False, default_time=1_795_000_000.0)
    ]
    assert kage("tasks") == 0
    assert capsys.readouterr().out.splitlines() == [
        "No approvals are pending.",
        f"4711  {question} If unanswered by 11:06:40, the answer defaults to no.",
        "To decide, run: kage accept NUMBER, or kage deny NUMBER",
    ]


def test_accept_and_deny_reach_agent_and_report_rejection(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("accept", "4711") == 0
    agent.response = AnswerReport(accepted=False, text="there is no task 4711")
    assert kage("deny", "4711") == 1
    assert agent.calls == [("accept", 4711, 0), ("deny", 4711, 0)]
    assert "refused: there is no task 4711" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        kage("accept", "1")
