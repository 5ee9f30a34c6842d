"""Tests for `kage ready --wait` and `--wait-in-sync`, on a clock that only the polling advances."""

import json
from itertools import chain, cycle, repeat
from types import SimpleNamespace

import pytest

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport
from agent.readiness.checker import StandbyCheck
from agent.readiness.records import Shortfall
from agent.server.views.readiness import ready_view
from agent.terminal.waiting import polling
from tests.cli.show.test_ready import NOT_READY, READY, hierarchy, make_ready_view


def mirror(bytes_left, *, state="copying", in_service=True, role="source"):
    leg = LegDetails(node="db-02", state=state, bytes_left=bytes_left)
    details = MirrorDetails(role=role, legs=[leg]) if role else None
    nodes = {
        "db-01": MirrorOnNode(standing="self", in_sync=True, details=details),
        "db-02": MirrorOnNode(standing="alive", in_sync=state == "in-sync"),
    }
    in_sync = [name for name, node in nodes.items() if node.in_sync]
    identity = {"tag": "data", "kit": "mirror", "hierarchy": "groupware", "owner": "db-01"}
    return MirrorReport(**identity, in_service=in_service, in_sync=in_sync, nodes=nodes)


IN_SYNC = mirror(None, state="in-sync")


@pytest.fixture
def serve(agent, monkeypatch):
    """Provide a function that sets the reports of successive polls, and returns their list of sleeps."""
    sleeps = []
    clock = SimpleNamespace(monotonic=lambda: 60.0 * len(sleeps), sleep=sleeps.append)
    monkeypatch.setattr(polling, "time", clock)
    agent.ready_views = [make_ready_view([READY])]

    def set_reports(*reports):
        def fetch(_client):
            if isinstance(report := next(remaining), Exception):
                raise report
            return [report]

        remaining = chain(*reports)
        monkeypatch.setattr(AgentClient, "mirrors", fetch)
        return sleeps

    return set_reports


@pytest.mark.parametrize("option", ["--wait", "--wait-in-sync"])
def test_wait_outlasts_restarting_agent_and_hours_of_resync(serve, kage, option):
    resyncs = map(mirror, [*range(50, 20, -1), *range(300, 0, -1)])
    sleeps = serve([Unreachable("restarting")] * 3, resyncs, [IN_SYNC])
    assert kage("ready", option) == 0
    assert len(sleeps) == 333


@pytest.mark.parametrize("option", ["--wait", "--wait-in-sync"])
@pytest.mark.parametrize("reports", [[mirror(7)], [mirror(None, state="paused")], [mirror(9), mirror(8)]])
def test_wait_fails_if_resync_stalls_or_keeps_restarting(serve, kage, capsys, option, reports):
    sleeps = serve(cycle(reports))
    assert kage("ready", option) == 1
    assert "no progress for 10 min: data is not in sync on db-02" in capsys.readouterr().err
    assert 10 <= len(sleeps) <= 21


def test_only_wait_in_sync_accepts_standby_that_is_not_ready(serve, agent, kage, capsys):
    serve(repeat(IN_SYNC))
    agent.ready_views = [make_ready_view([NOT_READY])]
    assert kage("ready", "--wait-in-sync", "--json") == 0
    assert json.loads(capsys.readouterr().out)["reached"]
    assert kage("ready", "groupware", "--wait") == 1
    assert "usermod --uid 1001 app" in capsys.readouterr().out


@pytest.mark.parametrize("report", [IN_SYNC, mirror(7)], ids=["in sync", "during a resync"])
def test_wait_names_a_problem_for_the_operator_before_its_first_pause(serve, agent, kage, capsys, report):
    serve(repeat(report))
    agent.ready_views = [make_ready_view([NOT_READY])]
    pause = polling.time.sleep
    printed = []
    polling.time.sleep = lambda seconds: (printed.append(capsys.readouterr().err), pause(seconds))
    assert kage("ready", "--wait") == 1
    assert "groupware on db-02 is waiting for an operator: the user app" in printed[0]
    assert "usermod --uid 1001 app" in printed[0]
    assert set(printed[1:]) == {""}


@pytest.mark.parametrize(
    ("check", "phrase", "follows", "needs_operator"),
    [
        ("lease", None, False, False),
        ("aws-access", None, False, False),
        ("changed-on-owner", {"cause": {"id": "changed-on-owner"}}, False, True),
        ("changed-on-owner", {"cause": {"id": "changed-on-owner"}}, True, False),
        ("changed-on-owner", {"cause": {"id": "changed-on-former-owner"}}, True, True),
        ("not-followed", {"why": {"id": "follow-unchecked"}}, True, False),
        ("not-followed", {"why": {"id": "follow-uncovered"}}, True, True),
        ("conflict", None, True, True),
    ],
)
def test_problem_that_may_end_by_itself_needs_no_operator(check, phrase, follows, needs_operator):
    result = StandbyCheck("groupware", 1.0, [Shortfall("compare", "problem", "remedy", phrase, check=check)])
    (standby,) = ready_view(hierarchy(), {"db-02": [result]}, follows=follows).standbys
    assert [found.needs_operator for found in standby.shortfalls] == [needs_operator]


def test_wait_in_sync_ignores_stopped_mirror(serve, kage):
    serve([mirror(7, in_service=False, role="target")])
    assert kage("ready", "--wait-in-sync") == 0


@pytest.mark.parametrize("role", ["source", None], ids=["application-is-recovering", "owner-is-silent"])
def test_wait_in_sync_awaits_mirror_of_hierarchy_that_is_not_in_service(serve, kage, role):
    sleeps = serve([mirror(7, in_service=False, role=role)] * 2, [IN_SYNC])
    assert kage("ready", "--wait-in-sync") == 0
    assert len(sleeps) == 2
