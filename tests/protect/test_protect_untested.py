"""Tests that a standby counts as untested until it has served, and that only an operator's choice moves."""

import io
import json
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from agent.api.errors import ApiError
from agent.api.reports import ReadyView, StandbyView
from agent.api.reports.plans import ENDLESS_MS
from agent.api.reports.run_record import RECORD_VARIABLE
from agent.api.reports.service_view import ServiceView
from agent.cli.procedures import protect as handler
from agent.cli.show.ready import ready_page
from agent.guided import recording
from agent.guided.hosts.run_records import load_record
from agent.guided.steps import StepError, recording_failure
from agent.protect import result
from agent.protect.cluster import Plan
from agent.protect.standbys import takeover
from agent.terminal import exits
from tests.api.example_reports import hierarchy
from tests.protect.test_protect_procedure import STATELESS, site
from tests.protect.test_protect_takeover import cluster, fake_drill, use_terminal

__all__ = ["cluster", "site"]

NEVER = ServiceView()
SERVED = ServiceView(served_time=1.0)


def standby(node, service):
    return StandbyView(node=node, ready=True, shortfalls=[], service=service)


def report(monkeypatch, capsys, services, *, is_json=False):
    standbys = [standby(node, service) for node, service in zip("bc", services, strict=False)]
    monkeypatch.setattr(result, "_await_standbys", lambda *_, **__: (standbys, ""))
    monkeypatch.setattr(result, "requested", lambda _: {})
    view = SimpleNamespace(name="app", owner="a", resources=[], nodes={})
    options = Namespace(json=is_json, test=False)
    cluster = Mock(me="a", options=options, view=lambda _: view, resources=lambda *_, **__: [])
    assert result.report_result(cluster, Plan(hierarchy="app", steps=[], port=None)) == exits.OK
    return capsys.readouterr().out.splitlines()[-1]


@pytest.mark.parametrize(
    ("services", "ending"),
    [
        ([NEVER], "b is ready, but untested. Test it: kage switchover app"),
        ([ServiceView(since_time=1.0)], "b is ready, but untested. Test it: kage switchover app"),
        ([SERVED], "b is ready. Test it: kage switchover app"),
        ([None], "b is ready. Test it: kage switchover app"),
        ([SERVED, NEVER], "b is ready; c is ready, but untested. Test it: kage switchover app --node c"),
    ],
)
def test_last_line_names_the_untested_standbys(monkeypatch, capsys, services, ending):
    assert report(monkeypatch, capsys, services) == f"app is healthy on a; {ending}"


def test_untested_standby_is_ready_in_json(monkeypatch, capsys):
    found = json.loads(report(monkeypatch, capsys, [SERVED, NEVER], is_json=True))
    assert (found["ready"], found["problems"], found["untested"]) == (True, [], ["c"])


@pytest.mark.parametrize(
    ("is_ready", "service", "is_marked"),
    [(True, NEVER, True), (True, SERVED, False), (True, None, False), (False, NEVER, False)],
)
def test_kage_ready_marks_a_ready_standby_that_has_not_served(is_ready, service, is_marked):
    view = ReadyView(hierarchy="app", owner="a", standbys=[replace(standby("b", service), ready=is_ready)])
    text = "".join(cell.text for row in ready_page([view]) for cell in row.cells)
    assert ("b  ready, but untested" in text) == is_marked
    assert ("kage switchover app --node b" in text) == is_marked


@pytest.mark.parametrize(
    ("options", "is_terminal", "moves"),
    [("", True, True), ("", False, False), ("--yes", True, False), ("--yes --test", False, True)],
)
def test_endless_yes_moves_the_service_only_on_a_terminal(site, monkeypatch, options, is_terminal, moves):
    stdin = io.StringIO("y\n" * 9)
    stdin.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdin", stdin)
    monkeypatch.setattr(takeover, "estimate_switchover_ms", lambda *_: 0)
    monkeypatch.setattr(takeover, "run_test", run_test := Mock(return_value=exits.OK))
    assert handler.protect(site.parse(f"{STATELESS} --no-follow {options}")) == exits.OK
    assert run_test.called == moves


@pytest.mark.parametrize(
    ("after", "out_ms", "measured", "ending"),
    [
        ("db-02", 12_000, 1, "twice, for about 12 s each time."),
        ("db-02", 40, 1, "twice, for about 0.1 s each time."),
        ("db-02", 40, 0, "twice, each time for a stop and a start."),
        (None, 12_000, 1, "twice, each time for a stop and a start."),
        ("db-02", ENDLESS_MS, 1, "twice, each time for a stop and a start."),
        ("db-02", None, 1, "twice, each time for a stop and a start."),
    ],
)
def test_offer_states_the_downtime_if_it_can_be_predicted(
    cluster, monkeypatch, capsys, after, out_ms, measured, ending
):
    steps = [SimpleNamespace(measured=None), SimpleNamespace(measured=measured)]
    planned = SimpleNamespace(hierarchy="groupware", after=after, out_ms=out_ms, steps=steps)
    error = ApiError("the agent is busy") if out_ms is None else None
    cluster.client.plan = Mock(return_value=SimpleNamespace(hierarchies=[planned]), side_effect=error)
    use_terminal(monkeypatch, "\n")
    options = Namespace(yes=False, json=False)
    assert not takeover.offer_test(options, lambda: takeover.estimate_switchover_ms(cluster, "groupware"))
    assert capsys.readouterr().err.endswith(f"{ending} [y/N] ")


def test_passed_test_names_the_standby_that_it_has_not_tested(cluster, tmp_path, monkeypatch, capsys):
    view = hierarchy()
    untested = replace(view.nodes["db-02"], service=NEVER)
    view = replace(view, nodes=view.nodes | {"db-02": untested, "db-03": untested})
    monkeypatch.setattr(takeover, "_await_probe", lambda *_: view)
    fake_drill(monkeypatch, tmp_path, "moved")
    assert takeover.run_test(cluster, "groupware") == exits.OK
    assert capsys.readouterr().out.endswith("for 0.9 s. db-03 is still untested.\n")


@pytest.fixture
def read_record(tmp_path, monkeypatch):
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "record.json"))
    recording.record_result(["db-02 is ready, but untested."], [], [])
    return lambda: load_record(tmp_path / "record.json")


@pytest.mark.parametrize(
    ("reached", "outcome", "verdict"), [(True, "completed", "passed"), (False, "needs-attention", "failed")]
)
def test_console_gets_the_result_of_the_test(
    cluster, read_record, tmp_path, monkeypatch, reached, outcome, verdict
):
    fake_drill(monkeypatch, tmp_path, "moved", reached)
    takeover.run_test(cluster, "groupware")
    record = read_record()
    (line,) = record.result
    assert (record.outcome, verdict in line.text, bool(record.problems)) == (outcome, True, not reached)


def test_console_shows_no_success_if_the_test_does_not_start(cluster, read_record, monkeypatch):
    monkeypatch.setattr(takeover, "run_drill", lambda *_: exits.REFUSED)
    assert takeover.run_test(cluster, "groupware") == exits.REFUSED
    assert read_record().outcome == "needs-attention"
    monkeypatch.setattr(takeover, "find_ready_standby", lambda *_: (None, []))
    with pytest.raises(StepError), recording_failure():
        takeover.run_test(cluster, "groupware")
    assert read_record().outcome == "failed"
