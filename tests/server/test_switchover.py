"""Tests the requests for a switchover to the best ready standby, and for sequences."""

import pytest

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports import ReadyView, StandbyView
from agent.core.messages import BringInService
from tests.api.example_reports import hierarchy, status


@pytest.fixture
def client(agent, socket_path):
    standby = StandbyView(node="db-02", ready=True, why_unknown="", shortfalls=[])
    agent.ready_views = [ReadyView(hierarchy="groupware", owner="db-01", standbys=[standby])]
    return AgentClient(socket_path)


def test_switchover_names_chosen_standby(agent, client):
    response = client.switch_over("groupware")
    assert (response.accepted, response.node) == (True, "db-02")
    assert agent.commands == [BringInService(hierarchy="groupware", node="db-02")]


def test_switchover_rejects_stale_term_and_stopped_hierarchy(agent, client):
    assert "has changed" in client.switch_over("groupware", term=hierarchy().term + 1).text
    agent.statuses = [status(hierarchy(None, ("stopped", "stopped")))]
    assert client.switch_over("groupware").text == "groupware is not in service"
    assert not agent.commands


@pytest.mark.parametrize(("do", "timeout_ms"), [("restart", None), ("stop", -1)])
def test_invalid_sequence_is_rejected(client, do, timeout_ms):
    with pytest.raises(ApiError, match="invalid request body"):
        client.begin_sequence(do, timeout_ms=timeout_ms)
