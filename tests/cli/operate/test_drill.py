"""Tests for `kage drill`. A drill causes a real outage, so it must not start without confirmation or if its
plan predicts a failure.
"""

import json
import socket
import time
from unittest.mock import AsyncMock

import pytest
from msgspec import structs

from agent.api.reports import ClientPathView, MaintenanceView, PlanReport, PlanWanted
from agent.config.toml.host_port import HostPort
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService
from agent.guided import drill_runner, port_probe
from agent.terminal.waiting import polling
from tests.api.example_reports import hierarchy, move_plan, resources, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.support.ports import free_port

ON_DB_02 = hierarchy("db-02", ("stopped", "running"), tree=resources("OSU", "ISP"))


def test_confirmed_node_lost_drill_measures_client_outage(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as service:
        client = f"127.0.0.1:{service.getsockname()[1]}"
        agent.statuses = [status(), status(), status(), status(ON_DB_02)]
        assert kage("drill", "node-lost", "db-02", "--client", client, "--yes", "--json") == 0
    report = json.loads(capsys.readouterr().out)
    assert [(each.event, each.name) for each in agent.drills] == [("node-lost", "db-02")]
    assert [each.event for each in agent.drill_reports] == ["node-lost"], "every node knows how it went"
    assert report["client_out_ms"] is not None
    assert report["hierarchies"][0]["planned"]["out_ms"] == 400
    assert report["hierarchies"][0]["reached"]


def test_switchover_drill_prints_planned_outage(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(), status(), status(), status(ON_DB_02)]
    assert kage("drill", "in-service", "groupware", "--node", "db-02", "--yes") == 0
    assert "predicted 0.4 s" in capsys.readouterr().out
    assert [(each.event, each.node) for each in agent.drills] == [("in-service", "db-02")]


def test_drill_rejects_hierarchy_that_is_out_of_service(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def starts(wanted: PlanWanted) -> PlanReport:
        plan = move_plan(wanted)
        return structs.replace(plan, hierarchies=[structs.replace(plan.hierarchies[0], before=None)])

    monkeypatch.setattr(agent, "plan", starts)
    assert kage("drill", "in-service", "groupware", "--yes") == 1
    assert (
        "the drill would not affect any in-service hierarchy, so there is nothing to measure"
        in capsys.readouterr().err
    )
    assert not agent.drills


@pytest.mark.parametrize(
    "why",
    [
        "cannot run this drill from db-01",
        "would stay out of service",
        "not a terminal",
        "cannot connect to the --client address",
    ],
)
def test_unconfirmed_or_unsafe_drill_is_rejected(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    why: str,
) -> None:
    async def ends_badly(wanted: PlanWanted) -> PlanReport:
        plan = move_plan(wanted)
        return structs.replace(plan, hierarchies=[structs.replace(plan.hierarchies[0], after=None)])

    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)
    arguments = ["db-01" if "from db-01" in why else "db-02"]
    arguments += [] if why == "not a terminal" else ["--yes"]
    arguments += (
        ["--client", f"127.0.0.1:{free_port()}"] if why == "cannot connect to the --client address" else []
    )
    if "out of service" in why:
        monkeypatch.setattr(agent, "plan", ends_badly)
    assert kage("drill", "node-lost", *arguments) == 1
    assert why in capsys.readouterr().err
    assert not agent.drills


def test_path_lost_drill_is_rejected_if_hierarchy_would_move(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("drill", "path-lost", "eni-0", "--yes") == 1
    assert "no other comm path is up" in capsys.readouterr().err
    assert not agent.drills


def test_drill_with_back_returns_hierarchy_to_original_owner(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [*([status()] * 4), *([status(ON_DB_02)] * 3), status()]
    assert kage("drill", "in-service", "groupware", "--back", "--yes") == 0
    assert "Switched back to db-01." in capsys.readouterr().out
    assert [each.node for each in agent.drills] == ["db-02"], "the best standby"
    assert agent.commands == [BringInService(hierarchy=HierarchyId("groupware"), node=NodeId("db-01"))]


def test_agent_rejects_drill_during_maintenance(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    """Maintenance may start while the operator is reading the confirmation prompt."""
    window = MaintenanceView(until_time=2.0, since_time=1.0)
    agent.statuses = [status(), status(), status(structs.replace(hierarchy("db-01"), maintenance=window))]
    assert kage("drill", "in-service", "groupware", "--yes") == 1
    assert "refused: groupware is in maintenance" in capsys.readouterr().err
    assert not agent.drills


def test_failed_drill_counts_outage_until_end_of_switchback(agent, kage, monkeypatch) -> None:
    path = ClientPathView(tag="ip-vip", address="10.1.0.10:80", node="db-01", state="failed", why="timed out")
    agent.statuses = [*([status()] * 4), status(structs.replace(ON_DB_02, client_paths=[path]))]
    outages = [20_000]
    monkeypatch.setattr(drill_runner, "_outage_ms", lambda *_: outages[-1])
    monkeypatch.setattr(drill_runner, "_switch_back", lambda *_: outages.append(23_000) or "")
    assert kage("drill", "in-service", "groupware", "--back", "--yes") == 1
    (result,) = agent.drill_reports[0].hierarchies
    assert (result.reached, result.out_ms) == (False, 23_000)


def test_drill_fails_if_its_client_never_connects_again(agent, kage, monkeypatch) -> None:
    agent.statuses = [status(), status(), status(), status(ON_DB_02)]
    monkeypatch.setattr(port_probe.PortProbe, "can_connect", lambda _: not agent.drills)
    monkeypatch.setattr(port_probe.PortProbe, "wait_until_reachable", lambda *_: False)
    assert kage("drill", "node-lost", "db-02", "--client", "127.0.0.1:9", "--yes") == 1
    assert "the test client cannot connect to 127.0.0.1:9" in agent.drill_reports[0].hierarchies[0].text


def test_probe_counts_outage_that_has_not_ended(monkeypatch) -> None:
    monkeypatch.setattr(port_probe.PortProbe, "can_connect", lambda _: False)
    with port_probe.PortProbe(HostPort("127.0.0.1", 9)) as probe:
        probe._success_times.append(time.monotonic() - 10)
    assert probe.longest_gap_ms >= 10_000


def test_only_operators_recover_clears_failed_trials(agent, kage, monkeypatch) -> None:
    cleared = []

    async def clear_trials(name):
        cleared.append(name)
        return ["db-02"]

    monkeypatch.setattr(agent, "clear_trials", clear_trials)
    agent.statuses = [status(), status(), status(), status(ON_DB_02)]
    kage("drill", "resource-failed", "cyde_5_0", "--yes")
    assert (len(agent.commands), cleared) == (1, [])
    kage("recover", "cyde_5_0", "--no-wait")
    assert cleared == ["groupware"]


@pytest.mark.parametrize(("state", "record"), [("OSF", None), ("OSU", "cyde_5_0")])
def test_recover_of_another_failure_keeps_failed_trials(agent, kage, monkeypatch, state, record) -> None:
    monkeypatch.setattr(agent, "clear_trials", clear_trials := AsyncMock(return_value=["db-02"]))
    view = hierarchy(tree=resources("ISP", state))
    view.nodes["db-02"] = structs.replace(view.nodes["db-02"], failed=record)
    agent.statuses = [status(view)]
    kage("recover", "cyde_5_0", "--no-wait")
    assert (len(agent.commands), clear_trials.await_count) == (1, 0)
