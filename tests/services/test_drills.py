"""Tests with real agents in virtual time that drills respect maintenance and quorum, and are always
undone.
"""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from agent.api.reports import DrillWanted
from agent.api.reports.plans import EventName
from agent.comm.rpc import PeerUnavailableError
from agent.services.drills.runner import DRILL
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

CONFIG = cluster_toml("abc", hierarchies={"app": "ab"}) + 'check_interval = "1s"\n'
TARGETS: dict[EventName, str] = {
    "in-service": "app",
    "resource-failed": "app-db",
    "leave": "a",
    "node-lost": "a",
}


async def start_cluster(cluster: VirtualCluster) -> None:
    await cluster.start(CONFIG)
    await asyncio.sleep(3)
    assert cluster.hosts_running("app-db") == ["a"]


async def abandon_drill(cluster: VirtualCluster, event: EventName, *, back: bool) -> None:
    """Start a drill on c as a client does that is killed at once, and wait until b has taken over."""
    node = "b" if event == "in-service" else None
    request = DrillWanted(
        event=event, name=TARGETS[event], node=node, back=back, timeout_ms=20_000, hold_ms=3_000
    )
    assert (await cluster["c"].call(cluster["c"].services.drills.start(request, "root"))).accepted
    await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])


@pytest.mark.parametrize("event", ["in-service", "resource-failed", "node-lost"])
def test_hierarchy_returns_although_client_and_its_node_are_gone(event: EventName) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        await abandon_drill(cluster, event, back=True)
        await asyncio.sleep(1)
        cluster["a"].kill_agent()
        cluster["a"].boot()
        await cluster.settle()
        await asyncio.sleep(2.5)
        cluster["c"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["a"])
        await cluster.settle()
        assert (await cluster["a"].kage("in-service", "app", "--node", "b")).code == 0
        await asyncio.sleep(6)
        assert cluster.hosts_running("app-db") == ["b"], "a later switchover is not undone"

    simulate(scenario)


def test_injected_failure_is_cleared_without_client() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        await abandon_drill(cluster, "resource-failed", back=False)
        assert not cluster["a"].status().hierarchies[0].nodes["a"].eligible
        await cluster.until(lambda: cluster["a"].status().hierarchies[0].nodes["a"].eligible, 10)
        assert cluster.hosts_running("app-db") == ["b"]

    simulate(scenario)


def test_maintenance_cancels_switchback_and_prevents_every_drill() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        await abandon_drill(cluster, "in-service", back=True)
        await cluster.settle()
        assert (await cluster["c"].kage("maintenance", "on", "app")).code == 0
        since_s = cluster.now_s
        await asyncio.sleep(1)
        for event, name in (*TARGETS.items(), ("path-lost", "net1")):
            result = await cluster["c"].kage("drill", event, name, "--yes")
            assert (result.code, "app is in maintenance" in result.stderr) == (1, True)
        assert (
            await cluster["c"].kage("drill", "in-service", "app", "--yes", "--skip-in-maintenance")
        ).code == 0
        assert (await cluster["c"].kage("maintenance", "off", "app")).code == 0
        await asyncio.sleep(6)
        assert not cluster.happened("stopped", "fenced", since_s=since_s)

    simulate(scenario)


def test_agent_rejects_drill_that_costs_quorum_or_has_no_owner() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        cluster["c"].power_off()
        await asyncio.sleep(3)
        host = cluster["a"]
        result = await host.call(host.services.drills.start(DrillWanted(event="node-lost", name="b"), "root"))
        assert (result.accepted, "add --force" in result.text) == (False, True)
        assert (await host.kage("out-of-service", "app")).code == 0
        request = DrillWanted(event="resource-failed", name="app-db")
        result = await host.call(host.services.drills.start(request, "root"))
        assert (result.accepted, "app-db is not in service" in result.text) == (False, True)

    simulate(scenario)


def test_client_measures_and_undoes_its_own_drill() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        result = await cluster["b"].kage("drill", "resource-failed", "app-db", "--yes", "--back")
        assert (result.code, "Switched back to a." in result.stdout) == (0, True)
        since_s = cluster.now_s
        await asyncio.sleep(12)
        assert not cluster.happened("stopped", since_s=since_s)

    simulate(scenario)


def test_drill_is_undone_although_the_response_to_its_request_was_lost() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await start_cluster(cluster)
        host = cluster["c"]
        call = host.agent.context.rpc.call

        async def lose_response(peer: Any, method: Any, *arguments: Any, **options: Any) -> Any:
            response = await call(peer, method, *arguments, **options)
            if method is DRILL:
                raise PeerUnavailableError("no response")
            return response

        request = DrillWanted(
            event="resource-failed", name="app-db", back=True, timeout_ms=20_000, hold_ms=3_000
        )
        with patch.object(host.agent.context.rpc, "call", lose_response):
            assert not (await host.call(host.services.drills.start(request, "root"))).accepted
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["a"], 30)

    simulate(scenario)
