"""Tests that `kage status --check`, `--watch`, `kage report` and the metrics show the same health state."""

import json
import time
from pathlib import Path

import pytest

from agent.api.client import AgentClient
from agent.cli.show import status as status_command
from tests.api.example_reports import hierarchy, resources, status
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import with_balancer
from tests.cli.conftest import Kage
from tests.cli.golden_text import render_page


@pytest.mark.parametrize(
    ("backends", "state", "code", "headline"),
    [
        (("up", "up"), "healthy", 0, "OK: groupware is in service on db-01"),
        (("up", "down"), "degraded", 1, "WARNING: shop: backend b1 is down."),
        (("down", "down"), "down", 2, "CRITICAL: groupware cannot serve clients, because the pool shop has"),
        ((), "unknown", 3, "UNKNOWN: The state of the backends is unknown"),
    ],
)
def test_all_views_agree_and_only_check_exits_by_state(
    agent: FakeAgent,
    kage: Kage,
    socket_path: Path,
    capsys: pytest.CaptureFixture[str],
    *,
    backends: tuple[str, ...],
    state: str,
    code: int,
    headline: str,
) -> None:
    def output(*argv: str, exits: int = 0) -> str:
        assert kage(*argv) == exits
        return capsys.readouterr().out

    agent.statuses = [with_balancer(status())]
    if backends:
        members = [{"name": f"b{number}", "state": backend} for number, backend in enumerate(backends)]
        agent.details["db-01"] = kit_details(pool="shop", members=members)
    assert output("status", "--check", exits=code).startswith(headline)
    assert output("status", "groupware", "--check", exits=code).startswith(headline)
    assert json.loads(output("status", "--check", "--json", exits=code))["health"]["state"] == state
    summary = output("status").partition("\n\n")[0]
    assert summary.endswith(f"Health: {state}")
    watched = next(status_command._status_pages(AgentClient(socket_path), None))
    assert render_page(watched, terminal=False).startswith(summary)
    assert f"Health: {state}" in output(
        "report", "--month", time.strftime("%Y-%m", time.gmtime(status().time))
    )
    assert f'kagemusha_health_state{{state="{state}"}} 1' in output("metrics")


def test_check_is_unknown_if_agent_is_unreachable(kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    assert kage("status", "--check") == 3
    assert capsys.readouterr().out.startswith("UNKNOWN: ")


@pytest.mark.usefixtures("agent")
def test_check_of_misspelled_hierarchy_is_unknown(kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    assert kage("status", "gruopware", "--check") == 3
    assert 'did you mean "groupware"' in capsys.readouterr().out


def test_status_of_hierarchy_does_not_refer_to_itself(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(hierarchy(tree=resources("ISP", "ISU")))]
    assert kage("status") == 0
    assert "which is not the owner.\n  For details, run: kage status groupware\n" in capsys.readouterr().out
    assert kage("status", "groupware") == 0
    assert "kage status groupware" not in capsys.readouterr().out
