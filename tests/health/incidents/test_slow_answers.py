"""Tests that an outage stays open while the answers to the health check come too late for any client."""

import asyncio
from ipaddress import ip_address
from unittest.mock import AsyncMock

import pytest

from agent.executor.checks.probe import Probe
from agent.moves.client_paths import probes
from recovery_kits.contract import Check
from tests.health.incidents.test_incidents import kage, run
from tests.support.virtual_cluster import cluster_toml, resource_toml
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

ONE_PAIR = ["outage/1 open", "outage/1 resolved"]
CHECKED = cluster_toml(preset="conservative") + "health-check.port = 80\nhealth-check.path = '/'\n"
WITH_ADDRESS = CHECKED + resource_toml("app", "vip", more='depends_on = ["app-db"]')


@pytest.fixture
def delays(monkeypatch):
    """Return the time that the service takes to answer each node, which is short by default."""

    async def connect(probe):
        await asyncio.sleep(delays.get(probe._tools.node, 0.01))
        return Check.ok()

    delays = {}
    addresses = classmethod(lambda _, parameters: [ip_address("10.9.9.9")] if parameters.id == "vip" else [])
    monkeypatch.setattr(VirtualKit, "answers_on", addresses)
    monkeypatch.setattr(Probe, "_connect", connect)
    monkeypatch.setattr(probes, "probe_port", AsyncMock())  # The port accepts connections.
    return delays


@pytest.mark.parametrize(("owner", "slow"), [("a", "a"), ("b", "b"), ("a", "b")])
def test_outage_stays_open_until_answers_are_prompt(pager, delays, owner, slow):
    async def scenario(cluster):
        if owner == "b":
            await kage(cluster, "switchover app")
        await asyncio.sleep(15)
        delays[slow] = 40
        await cluster.until(lambda: pager.open)
        await asyncio.sleep(60)
        since_s = cluster.now_s
        await asyncio.sleep(150)
        assert pager.states == ["outage/1 open"]
        assert not cluster.happened("started", "stopped", since_s=since_s)
        assert cluster.hosts_running("app-db") == [owner]
        assert not any(view.shortfalls for view in cluster["a"].status().hierarchies[0].nodes.values())
        delays.clear()
        await cluster.until(lambda: not pager.open, 150)

    run(scenario, CHECKED if owner == slow else WITH_ADDRESS)
    assert pager.states == ONE_PAIR


def test_outage_is_resolved_although_answers_take_20_s(pager, delays):
    async def scenario(cluster):
        delays["a"] = 20
        await asyncio.sleep(100)

    run(scenario, CHECKED)
    assert pager.states == ONE_PAIR


def test_maintenance_closes_outage_of_slow_service(pager, delays):
    async def scenario(cluster):
        delays["a"] = 40
        await asyncio.sleep(100)
        await kage(cluster, "maintenance on app")

    run(scenario, CHECKED)
    assert pager.states == ONE_PAIR
    assert "an operator started maintenance" in pager.lines[1]


def test_answers_that_slow_down_after_switchover_open_no_incident_and_move_nothing(pager, delays):
    async def scenario(cluster):
        await asyncio.sleep(15)
        await kage(cluster, "switchover app")
        since_s = cluster.now_s
        for delay_s in (2.5, 4.5, 8, 15, 28, 40, 40, 40):
            delays.update(a=delay_s, b=delay_s)
            await asyncio.sleep(delay_s + 12)
        (view,) = cluster["a"].status().hierarchies
        assert [(path.state, bool(path.why)) for path in view.client_paths] == [("ok", True)] * 2
        assert not cluster.happened("started", "stopped", since_s=since_s)
        assert not cluster["b"].agent.readiness.service.shortfalls("app")
        assert len(cluster["b"].notices("resource-slow")) == 1

    run(scenario, WITH_ADDRESS)
    assert pager.lines == []


def test_late_first_answer_of_a_start_raises_no_alarm(pager, delays):
    async def scenario(cluster):
        delays["b"] = 35
        await kage(cluster, "switchover app --no-wait")
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        await asyncio.sleep(1)
        delays["b"] = 100  # The application accepts connections, and answers once it has started.
        await asyncio.sleep(32)
        delays.clear()
        await asyncio.sleep(10)
        assert (await cluster["a"].kage("status", "--check")).code == 0
        assert not cluster["b"].notices("resource-slow")

    run(scenario, CHECKED)
    assert pager.lines == []
