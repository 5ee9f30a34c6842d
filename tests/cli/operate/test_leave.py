"""Tests for `kage leave`, which hands over this node's hierarchies and waits until the host can safely shut
down.
"""

import json

import pytest
from msgspec import structs

from agent.api.reports import MaintenanceView, ResourceOnNode, WaitView
from agent.server.views.quorum import VoteForecast
from agent.terminal.waiting import polling
from tests.api.example_reports import TAGS, hierarchy, resources, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.support.messages import english

ON_DB_01 = hierarchy("db-01")
STOPPING = hierarchy("db-01", ("stopping", "stopped"))
UNOWNED = hierarchy(None, ("stopped", "stopped"), tree=resources("OSU", "OSU"))
STARTING = hierarchy("db-02", ("stopped", "starting"), tree=resources("OSU", "OSU"))
ON_DB_02 = hierarchy("db-02", ("stopped", "running"), tree=resources("OSU", "ISP"))
WAITING = hierarchy("db-01", ("stopped", "stopped"), tree=resources("OSU", "OSU"))  # on_shutdown = "stop"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the poll interval and remove the grace period for a blocked handover."""
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(polling, "BLOCKED_GRACE_S", 0.0)


def set_statuses(agent: FakeAgent, *views: object) -> None:
    agent.statuses = [status(view) for view in views]  # type: ignore[arg-type]


def test_leave_waits_until_peer_runs_hierarchy(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    set_statuses(agent, ON_DB_01, STOPPING, STARTING, ON_DB_02)
    assert kage("leave") == 0
    assert agent.departed
    assert f"groupware is {english('headline.in-service', node='db-02')} (took " in capsys.readouterr().out


def test_leave_waits_until_retained_hierarchy_is_stopped(agent: FakeAgent, kage: Kage) -> None:
    set_statuses(agent, ON_DB_01, STOPPING, WAITING)
    assert kage("leave") == 0
    assert len(agent.statuses) == 1


def test_leave_succeeds_when_no_peer_takes_over(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    set_statuses(agent, ON_DB_01, STOPPING, UNOWNED)
    assert kage("leave") == 0
    assert english("headline.not-in-service") in capsys.readouterr().out


def test_required_handover_waits_for_new_owner(agent: FakeAgent, kage: Kage) -> None:
    set_statuses(agent, ON_DB_01, STOPPING, UNOWNED)
    assert kage("leave", "--require-handover", "--timeout", "200ms") == 4


def test_leave_explains_how_to_start_hierarchy_in_maintenance(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    known = MaintenanceView(until_time=1.0, since_time=0.0)
    set_statuses(agent, *(structs.replace(each, maintenance=known) for each in (ON_DB_01, STOPPING, UNOWNED)))
    assert kage("leave") == 0
    assert (
        "groupware is not in service: the hierarchy is in maintenance, so no other node takes over. To "
        "start it on another node, run: kage start groupware --hierarchy"
    ) in capsys.readouterr().out


def test_leave_does_not_wait_for_hierarchy_owned_by_peer(agent: FakeAgent, kage: Kage) -> None:
    set_statuses(agent, STARTING)
    assert kage("leave") == 0


def test_leave_timeout_exits_4_and_names_pending_hierarchies(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    set_statuses(agent, ON_DB_01, STOPPING)
    assert kage("leave", "--timeout", "50ms") == 4
    assert "were handed over: timed out; current state: groupware" in capsys.readouterr().err


def test_leave_json_reports_completed_handover(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    set_statuses(agent, ON_DB_01, ON_DB_02)
    assert kage("leave", "--json") == 0
    report = json.loads(capsys.readouterr().out)
    assert report["reached"] is True


def test_leave_does_not_wait_for_hierarchy_whose_prerequisite_is_down(agent: FakeAgent, kage: Kage) -> None:
    taken = hierarchy("db-02", ("stopped", "stopped"), tree=resources("OSU", "OSU"))
    set_statuses(agent, ON_DB_01, STOPPING, structs.replace(taken, awaited=["db"]))
    assert kage("leave", "--timeout", "5s") == 0


def test_leave_that_costs_quorum_is_refused(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SERVICE_RESULT", raising=False)
    agent.forecast = VoteForecast(quorum_loss="quorum would be lost")
    assert kage("leave") == 1
    assert "refused: quorum would be lost" in capsys.readouterr().err
    assert kage("leave", "--json") == 1
    assert not json.loads(capsys.readouterr().out)["accepted"]
    assert not agent.departed


@pytest.mark.parametrize("is_old_unit", [False, True])
def test_forced_leave_and_shutdown_unit_without_force_warn_and_hand_over(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_old_unit: bool,
) -> None:
    agent.forecast = VoteForecast(quorum_loss="quorum would be lost")
    set_statuses(agent, ON_DB_01, ON_DB_02)
    if is_old_unit:
        monkeypatch.setenv("SERVICE_RESULT", "success")
    assert kage("leave", *([] if is_old_unit else ["--force"]), "--timeout", "5min") == 0
    assert agent.departed
    assert "warning: quorum would be lost" in capsys.readouterr().err


@pytest.mark.parametrize("awaits_dependents", [False, True])
def test_leave_at_shutdown_extends_timeouts_while_local_resources_stop(
    agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch, awaits_dependents: bool
) -> None:
    notifications = list[str]()
    monkeypatch.setenv("SERVICE_RESULT", "success")
    monkeypatch.setattr("agent.system.systemd.sd_notify.notify", notifications.append)
    tree = resources({TAGS[0]: ResourceOnNode(state="ISU", action="remove")})
    stopping = hierarchy("db-01", ("stopping", "stopped"), tree=tree)
    if awaits_dependents:
        waiting = structs.replace(ON_DB_01.nodes["db-01"], waits=WaitView(reason="stop_order"))
        stopping = structs.replace(ON_DB_01, nodes={**ON_DB_01.nodes, "db-01": waiting})
    set_statuses(agent, ON_DB_01, *[stopping] * 5, ON_DB_02)
    assert kage("leave", "--timeout", "1ms") == 0
    assert notifications == ["EXTEND_TIMEOUT_USEC=30001000"] * 5
