"""Tests for `kage ready`, which reports whether each standby can take over, or what it lacks and how to fix
that.
"""

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.api.reports import ClientPathView, HierarchyView, ReadyView
from agent.api.reports.service_view import ServiceView
from agent.cli.show.ready import ready_page
from agent.core.ids import NodeId
from agent.readiness.checker import Shortfall, StandbyCheck
from agent.readiness.comparison.scope import Scope
from agent.server.views.readiness import ready_view
from agent.server.views.readiness_notes import find_port_notes
from tests.api.example_reports import hierarchy, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.cli.golden_text import assert_matches_golden

STANDBY = NodeId("db-02")
READY = StandbyCheck("groupware", 1_795_000_000.0, [], compared_with="db-01")
NOT_READY = StandbyCheck(
    "groupware",
    1_795_000_000.0,
    [
        Shortfall(
            "cyde_5_0",
            "the user app isn't the same as on db-01: uid 1002 here, uid 1001 there",
            "usermod --uid 1001 app",
        )
    ],
    compared_with="db-01",
)
UNDETERMINED = StandbyCheck(
    "groupware", 1_795_000_000.0, [], why_not="nothing could be compared with db-01: it isn't heard"
)


def make_ready_view(
    standby_result: list[StandbyCheck] | str, hierarchy_view: HierarchyView | None = None
) -> ReadyView:
    return ready_view(hierarchy_view or hierarchy(), {NodeId("db-01"): [], STANDBY: standby_result})


def test_ready_output_matches_golden_file() -> None:
    assert_matches_golden(
        "ready",
        lambda _terminal: ready_page(
            [make_ready_view(each) for each in ([READY], [NOT_READY], [UNDETERMINED])]
        ),
    )


@pytest.mark.parametrize(
    ("told", "ready", "code"),
    [
        ([READY], True, 0),
        ([NOT_READY], False, 1),
        ([UNDETERMINED], None, 1),
        ("no answer within 9 s", None, 1),
        ([], None, 1),
    ],
)
def test_ready_exits_0_only_if_standby_is_known_ready(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    told: list[StandbyCheck] | str,
    ready: bool | None,
    code: int,
) -> None:
    agent.ready_views = [make_ready_view(told)]
    for name in ((), ("groupware",), ("ip-vip",)):
        assert kage("ready", *name, "--json") == code
        assert json.loads(capsys.readouterr().out)[0]["standbys"][0]["ready"] is ready


def test_ineligible_standby_is_not_ready_despite_passing_checks() -> None:
    broken = hierarchy(why_not=("", "cyde_5_0 failed here"))
    (standby,) = make_ready_view([READY], broken).standbys
    assert (standby.ready, standby.shortfalls[0].problem) == (False, "cyde_5_0 failed here")


def test_ready_rejects_unknown_name(agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    assert agent.ready_views == []
    assert kage("ready", "nothing") == 1
    assert 'no hierarchy or resource is named "nothing"' in capsys.readouterr().err


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        (ServiceView(), "has never served clients"),
        (
            ServiceView(since_time=1_795_000_000.0),
            "has not served clients since its record began on 2026-11-1",
        ),
        (
            ServiceView(served_time=1.0, changes=["kernel", "files"], changed_files=["/etc/app.conf"]),
            "changed since then: kernel, files such as /etc/app.conf",
        ),
    ],
)
def test_ready_says_when_standby_last_served(agent, kage, capsys, service, expected) -> None:
    agent.ready_views = [make_ready_view([StandbyCheck("groupware", 1.0, [], "db-01", service=service)])]
    assert kage("ready") == 0
    assert expected in capsys.readouterr().out


@pytest.mark.parametrize(("topics", "moves"), [(["trial"], True), (["trial", "disk"], False)])
def test_failed_trial_alone_does_not_refuse_switchover(agent, kage, topics, moves) -> None:
    shortfalls = [Shortfall(topic, "problem", "remedy") for topic in topics]
    agent.ready_views = [make_ready_view([StandbyCheck("groupware", 1.0, shortfalls, "db-01")])]
    kage("switchover", "groupware", "--no-wait")
    assert bool(agent.commands) == moves


@pytest.mark.parametrize(
    ("probe", "error", "expected"),
    [
        ("ok", TimeoutError("timed out"), ["db-02 does not answer on port 80 of 10.0.6.4"]),
        ("ok", None, ["another process listens on port 80 of db-02"]),
        ("ok", ConnectionRefusedError(), []),
        ("unverified", TimeoutError(), []),
    ],
)
def test_filtered_or_occupied_port_of_a_standby_is_a_note(monkeypatch, probe, error, expected) -> None:
    def require_open_port(host, *_):
        if error and host == "10.0.6.4":
            raise error

    monkeypatch.setattr("agent.executor.checks.port_checks.require_open_port", require_open_port)
    path = ClientPathView(tag="web", address="10.1.0.9:80", node=STANDBY, state=probe)
    view = make_ready_view([READY])
    report = status(replace(hierarchy(), client_paths=[path]))
    notes = asyncio.run(find_port_notes(report, view, view.standbys[0]))
    assert all(note.startswith(start) for note, start in zip(notes, expected, strict=True))
    for port, remaining in ((80, []), (8, notes)):
        scope = Scope([Path(f"/dev/tcp/{port}")])
        assert asyncio.run(find_port_notes(report, view, view.standbys[0], scope)) == remaining
