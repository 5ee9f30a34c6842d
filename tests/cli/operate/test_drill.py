"""Tests for `kage drill`. A drill causes a real outage, so it must not start without confirmation or if its
plan predicts a failure.
"""

from __future__ import annotations

import json
import socket

import pytest
from msgspec import structs

from agent.api.reports import MaintenanceView, PlanReport, PlanWanted
from agent.cli.common import polling
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService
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
