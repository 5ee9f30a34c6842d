"""Tests of `kage cache purge`, and of the hit rate in `kage pools` and the metrics."""

import pytest

from agent.api.reports import AnswerReport
from tests.api.example_reports import status
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import balancer_details, with_balancer
from tests.cli.conftest import Kage
from tests.cli.operate.test_balancers import kit_commands

pytestmark = pytest.mark.usefixtures("agent")

NODES = ("db-01", "db-02")
AWAY = AnswerReport(accepted=False, text="db-02 is unreachable")


@pytest.fixture
def agent(agent: FakeAgent) -> FakeAgent:
    """Return an agent whose load balancer caches two pools, but not its main pool."""
    images = {"pool": "images", "cache_mib": 64, "cache_lookups": 400, "cache_hits": 300}
    details = kit_details(**balancer_details(), others=[images, {"pool": "fonts", "cache_mib": 4}])
    agent.statuses, agent.details = [with_balancer(status())], dict.fromkeys(NODES, details)
    return agent


def test_pools_and_metrics_show_hits_of_cached_pools(kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    assert kage("pools") == 0
    assert [line for line in capsys.readouterr().out.splitlines() if "cache" in line] == [
        "  cache: 64 MiB, hit rate 75% (300 of 400 lookups)",
        "  cache: 4 MiB, no lookups yet",
    ]
    assert kage("metrics") == 0
    samples = [
        line.split("pool=")[1]
        for line in capsys.readouterr().out.splitlines()
        if "_cache_" in line and "{" in line
    ]
    assert samples == ['"images"} 400', '"fonts"} 0', '"images"} 300', '"fonts"} 0']


def test_purge_reaches_every_node(kage: Kage, agent: FakeAgent) -> None:
    assert kage("cache", "purge", "images") == 0
    assert kit_commands(agent) == [(node, "purge", {"name": "images"}) for node in NODES]


def test_purge_of_pool_without_cache_lists_cached_pools(
    kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("cache", "purge", "shop") == 1
    assert "pools with a cache: fonts, images" in capsys.readouterr().err


def test_purge_fails_if_load_balancer_does_not_respond(
    kage: Kage, capsys: pytest.CaptureFixture[str], agent: FakeAgent
) -> None:
    agent.details = dict.fromkeys(NODES, AnswerReport(accepted=False, text="timed out"))
    assert kage("cache", "purge", "images") == 1
    assert "no node of lb-web responded" in capsys.readouterr().err


@pytest.mark.parametrize(("state", "code"), [("serving", 1), ("excluded", 1), ("down", 0)])
def test_purge_fails_if_a_gateway_with_clients_misses_it(
    *,
    kage: Kage,
    agent: FakeAgent,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    state: str,
    code: int,
) -> None:
    async def command(asked):
        return AWAY if asked.node == "db-02" else await original(asked)

    images = {"pool": "images", "cache_mib": 64, "gateways": {"db-02": {"state": state}}}
    agent.details = dict.fromkeys(NODES, kit_details(**balancer_details(), others=[images]))
    original = agent.command
    monkeypatch.setattr(agent, "command", command)
    assert kage("cache", "purge", "images") == code
    partial = "kage: the command failed on some nodes (db-02 is unreachable), but took effect on db-01."
    assert capsys.readouterr().err.startswith(partial) == bool(code)
