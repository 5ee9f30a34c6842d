"""Tests that `kage plan switchover` predicts a refusal only if the command would be refused."""

from argparse import Namespace
from unittest.mock import Mock

import pytest

from agent.api.reports import PlanReport, ReadyView, ShortfallView, StandbyView
from agent.cli.operate import plan
from tests.api.example_reports import hierarchy, status


@pytest.mark.parametrize(
    ("check", "needs_operator", "code"),
    [("changed-on-owner", False, 0), ("changed-on-owner", True, 1), ("reach", False, 1)],
)
def test_plan_states_a_problem_once_and_expects_settings_to_follow(
    monkeypatch, capsys, check, needs_operator, code
):
    found = ShortfallView(
        about="", problem="the-fault", remedy="", check=check, needs_operator=needs_operator
    )
    standby = StandbyView(node="db-02", ready=False, shortfalls=[found])
    client = Mock()
    client.status.return_value = status(hierarchy())
    client.ready.return_value = [ReadyView(hierarchy="groupware", owner="db-01", standbys=[standby])]
    client.plan.return_value = PlanReport(
        event="switchover", name="groupware", hierarchies=[], remarks=["db-02 was not ready: the-fault."]
    )
    monkeypatch.setattr(plan, "AgentClient", lambda _socket: client)
    options = Namespace(event="switchover", name="groupware", node=None, socket="", json=False)
    assert plan.show_switchover_plan(options) == code
    assert capsys.readouterr().out.count("the-fault") == 1
