"""Tests the notes of `kage protect` about a takeover, and the verdict of its switchover test."""

from __future__ import annotations

import json
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.api.reports import DrilledHierarchy, DrillReport, PlanWanted
from agent.cli.guided.protect import host_names, takeover
from tests.api.example_reports import hierarchy, move_plan, status


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(host_names.socket, "gethostname", lambda: "ip-10-0-1-5.internal")
    monkeypatch.setattr(takeover, "node_address", lambda _, node: node)
    monkeypatch.setattr(takeover, "find_ready_standby", lambda *_: ("db-02", []))
    mounts = [("groupware", "data", {"mount_point": str(tmp_path)})] * 2
    client = SimpleNamespace(status=status)
    return Mock(me="db-01", options=Namespace(json=True), client=client, resources=lambda *_, **__: mounts)


def create(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def test_data_named_after_host_is_found_but_logs_and_mail_are_not(cluster, tmp_path):
    create(
        tmp_path, "ip-10-0-1-5.pid", "ip-10-0-1-5-bin.000001", "cur/17.M1.ip-10-0-1-5:2,S", "ip-10-0-1-55/x"
    )
    (tmp_path / "loop").symlink_to(tmp_path)
    assert takeover.find_host_named_data(cluster, hierarchy()).describe() == []
    create(tmp_path, "mnesia/rabbit@ip-10-0-1-5/schema.DAT")
    data = takeover.find_host_named_data(cluster, hierarchy())
    assert data.paths == [tmp_path / "mnesia/rabbit@ip-10-0-1-5"]
    assert str(data.paths[0]) in data.describe()[0]


@pytest.mark.parametrize(
    ("written", "reached", "problem"),
    [
        ("rabbit@ip-10-0-1-5/queue", True, ""),
        ("rabbit@ip-10-0-2-5/queue", True, "rabbit@ip-10-0-2-5 instead of its existing data"),
        ("other", False, "no answer"),
    ],
)
def test_takeover_test_fails_if_drill_fails_or_standby_uses_other_data(
    cluster, tmp_path, monkeypatch, capsys, written, reached, problem
):
    def run_drill(options):
        assert (options.node, options.back, options.force) == ("db-02", True, False)
        create(tmp_path, written)
        planned = move_plan(PlanWanted(event=options.event, name=options.name)).hierarchies[0]
        result = DrilledHierarchy(planned=planned, reached=reached, text="no answer", out_ms=900, returned="")
        return DrillReport(event=options.event, name=options.name, start_time=0, hierarchies=[result])

    create(tmp_path, "rabbit@ip-10-0-1-5/schema", "rabbit@retired/schema")
    monkeypatch.setattr(takeover, "run_drill", run_drill)
    assert takeover.run_test(cluster, "groupware") == bool(problem)
    report = json.loads(capsys.readouterr().out)
    assert report["passed"] == (not problem)
    assert problem in "".join(report["problems"])


@pytest.mark.parametrize(
    ("errors", "is_noted"),
    [
        ({"db-02": TimeoutError("timed out")}, True),
        ({"db-02": ConnectionRefusedError()}, False),
        ({"db-01": TimeoutError(), "db-02": TimeoutError()}, False),
    ],
)
def test_only_silence_where_owner_answers_is_noted(cluster, monkeypatch, errors, is_noted):
    def require_open_port(host, *_):
        if host in errors:
            raise errors[host]

    monkeypatch.setattr(takeover, "require_open_port", require_open_port)
    notes = list(takeover.describe_firewalls(cluster, hierarchy(), 8000))
    assert ["db-02 does not answer on port 8000" in note for note in notes] == [True] * is_noted


@pytest.mark.parametrize(
    ("yes", "is_terminal", "answer", "expected"),
    [
        (False, True, "y\n", True),
        (False, True, "\n", False),
        (True, True, "y\n", False),
        (False, False, "y\n", False),
    ],
)
def test_takeover_test_is_offered_only_to_operator_on_terminal(
    monkeypatch, yes, is_terminal, answer, expected
):
    monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: is_terminal, readline=lambda: answer))
    assert takeover.offer_test(Namespace(yes=yes, json=False)) is expected
