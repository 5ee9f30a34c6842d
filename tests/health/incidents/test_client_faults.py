"""Tests of the status and the pages of a service that passes its checks, but may be failing its clients."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from agent.core.effects import Kind
from agent.core.text.phrases import Phrase, message
from agent.health.waiting_clients import WaitingClientsMonitor
from agent.services.account.client_subnets import ClientSubnetMonitor
from tests.health.incidents.test_incidents import Pager, kage, pager, run
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml

__all__ = ["pager"]
pytestmark = pytest.mark.slow

COMMAND = "aws ec2 create-tags --resources rtb-2 --tags Key=kagemusha-shop,Value=vip"
_SUBNET = message(
    "subnet-lacks-route", subnets="subnet-1, subnet-2, …", table="rtb-2", destination="10.1.0.10/32"
)
FAULTS = {
    Kind.SUBNET_UNROUTED: (Phrase({**_SUBNET, "command": COMMAND}), COMMAND),
    Kind.CERTIFICATE_OUTDATED: (
        message("certificate-outdated", tag="app-db", target="https://[::1]/", until="2020-01-01 00:00 UTC"),
        "Renew the certificate on every node",
    ),
    Kind.CLIENTS_WAITING: (
        message("clients-waiting", tag="app-db", node="a", port=80),
        "kage restart app-db",
    ),
    Kind.CONNECTIONS_EXHAUSTED: (message("connections-exhausted", tag="app-db", node="a"), "max_connections"),
}


@pytest.fixture(autouse=True)
def idle_monitors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the monitors from ending the conditions that a test has set in their place."""
    monkeypatch.setattr(WaitingClientsMonitor, "poll", AsyncMock())
    monkeypatch.setattr(ClientSubnetMonitor, "publish", AsyncMock())


def set_fault(cluster: VirtualCluster, kind: Kind, node: str = "a", tag: str = "app-db") -> None:
    cluster[node].agent.conditions.set(kind, f"{tag}/x", FAULTS[kind][0], hierarchy="app", tag=tag)


@pytest.mark.parametrize("kind", FAULTS)
def test_fault_pages_with_its_action_and_resolves_without_a_move(pager: Pager, kind: Kind) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        set_fault(cluster, kind)
        await asyncio.sleep(10)
        assert pager.open == ["outage/1"]
        for node in "ab":
            shown = (await cluster[node].kage("status")).stdout
            assert "Health: degraded" in shown
            assert FAULTS[kind][1] in shown
        await asyncio.sleep(40)
        assert pager.states == ["outage/1 open"]
        cluster["a"].agent.conditions.clear(kind, "app-db/x", "ended")
        assert not cluster["b"].notices("ownership-taken")

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert pager.messages[0].text.startswith("app may be down (")
    assert FAULTS[kind][1] in pager.messages[0].left


def test_fault_in_maintenance_does_not_page(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "maintenance on app")
        set_fault(cluster, Kind.CONNECTIONS_EXHAUSTED)

    run(scenario)
    assert pager.lines == []


def test_fault_of_resource_that_clients_do_not_need_does_not_page(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        set_fault(cluster, Kind.CLIENTS_WAITING, tag="extra")
        await asyncio.sleep(1)
        assert "Health: degraded" in (await cluster["a"].kage("status")).stdout

    run(scenario, cluster_toml() + resource_toml("app", "extra") + "failover = false\n")
    assert pager.lines == []


def test_fault_that_moves_with_the_service_stays_one_incident(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        set_fault(cluster, Kind.CERTIFICATE_OUTDATED)
        await cluster.until(lambda: pager.open)
        await kage(cluster, "switchover app")
        set_fault(cluster, Kind.CERTIFICATE_OUTDATED, "b")
        await asyncio.sleep(90)
        assert pager.states == ["outage/1 open"]
        cluster["b"].agent.conditions.clear(Kind.CERTIFICATE_OUTDATED, "app-db/x", "ended")

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


def test_loss_of_owner_pages_although_a_fault_has_an_open_incident(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        set_fault(cluster, Kind.CERTIFICATE_OUTDATED)
        await asyncio.sleep(60)
        cluster["a"].power_off()

    run(scenario, cluster_toml("abc"))
    assert any("open: app is down (a stopped responding)" in line for line in pager.lines)
