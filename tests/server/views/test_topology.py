"""Tests of the topology report, from example facts and from real agents in virtual time."""

import asyncio
from dataclasses import fields
from pathlib import Path

import pytest

from agent.api.reports.topology import RouteView, TopologyReport
from agent.aws.metadata import Machine
from agent.config.load import parse
from agent.core.ids import NodeId
from agent.daemon.agent import Agent
from agent.server.backend.topology import (
    LOCATE_INTERVAL_S,
    MAX_AGE_S,
    Location,
    NodeFacts,
    Route,
    RouteReading,
)
from agent.server.views.topology import ADDRESS_PARAMETERS, topology_report
from recovery_kits.registry import kits
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

A, B = NodeId("a"), NodeId("b")
TABLE = "rtb-0123456789abcdef0"
ADDRESSES = f"""
[cluster]
name = "shop"
witnesses = ["c"]
key_file = "/etc/kagemusha/cluster.key"
[comm_path.net]
priority = 1
a = "10.0.1.1"
b = "10.0.1.2"
c = "10.0.1.3"
[hierarchy.app]
nodes = ["a", "b"]
[hierarchy.app.resource.vip]
kit = "ip"
address = "10.1.0.10/32"
device = "eth0"
[hierarchy.app.resource.routes]
kit = "route"
destination = "10.1.0.10/32"
route_tables = ["{TABLE}"]
[hierarchy.app.resource.public]
kit = "elastic-ip"
allocation_id = "eipalloc-0123456789abcdef0"
[hierarchy.app.resource.dns]
kit = "route53"
hosted_zone_id = "Z0123456789ABCDEFGHIJ"
name = "shop.example.com"
"""
LOCATIONS = {B: Location(zone="us-east-1b", instance="i-b", interfaces=["eni-b"])}


def report_of(facts: dict[NodeId, NodeFacts]) -> TopologyReport:
    return topology_report(parse(ADDRESSES, Path("cluster.toml"), kits()), facts, LOCATIONS)


def reading(route: Route, age_s: float) -> NodeFacts:
    return NodeFacts(routes={"routes": RouteReading(routes=[route], age_s=age_s)})


def test_address_parameters_exist_in_their_kits() -> None:
    for kit, keys in ADDRESS_PARAMETERS.items():
        assert set(keys) <= {field.name for field in fields(kits()[kit].Parameters)}


def test_addresses_come_from_configuration_and_unread_routes_are_unknown() -> None:
    addresses = {view.tag: view for view in report_of({}).addresses}
    assert {tag: view.address for tag, view in addresses.items()} == {
        "vip": "10.1.0.10",
        "routes": "10.1.0.10",
        "public": "eipalloc-0123456789abcdef0",
        "dns": "shop.example.com",
    }
    assert addresses["routes"].routes == [RouteView(table=TABLE, state="unknown")]


@pytest.mark.parametrize(
    ("route", "state", "node"),
    [
        (Route(table=TABLE, target="eni-b"), "active", "b"),
        (Route(table=TABLE, target="eni-b", blackhole=True), "blackhole", "b"),
        (Route(table=TABLE, target="nat-1"), "active", ""),
        (Route(table=TABLE), "no-route", ""),
        (Route(table=TABLE, exists=False), "no-table", ""),
    ],
)
def test_newest_reading_of_routes_is_reported(route: Route, state: str, node: str) -> None:
    report = report_of({A: reading(Route(table=TABLE, target="eni-old"), 300), B: reading(route, 4)})
    (view,) = (view for view in report.addresses if view.tag == "routes")
    assert (view.read_by, view.age_s) == ("b", 4)
    assert view.routes == [RouteView(table=TABLE, state=state, target=route.target or "", node=node)]


def test_zone_of_node_lost_before_first_request_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    def machine(agent: Agent) -> Machine:
        return Machine(instance_id="i-1", region="r", availability_zone=f"zone-{agent.me}", interfaces={})

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        await asyncio.sleep(LOCATE_INTERVAL_S + 1)
        cluster["c"].power_off()
        await asyncio.sleep(5)
        report = await cluster["a"].call(cluster["a"].backend.reports.topology())
        assert [(node.zone, node.paths) for node in report.nodes] == [
            ("zone-a", {"b": {"net1": True}, "c": {"net1": False}}),
            ("zone-b", {"a": {"net1": True}, "c": {"net1": False}}),
            ("zone-c", {}),
        ]

    monkeypatch.setattr(Agent, "machine", machine)
    simulate(scenario)


def test_viewers_share_one_collection_that_shows_faults_between_peers() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        cluster.network.cut("b", "c")
        await asyncio.sleep(5)
        host = cluster["a"]
        first, second = await asyncio.gather(*(host.call(host.services.topology.collect()) for _ in range(2)))
        assert first is second
        assert first[B] == NodeFacts(paths={"a": {"net1": True}, "c": {"net1": False}})
        await asyncio.sleep(MAX_AGE_S + 1)
        assert await host.call(host.services.topology.collect()) is not first

    simulate(scenario)


def test_arbiter_that_has_cast_no_vote_is_reported_as_responding() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        await asyncio.sleep(5)
        for host in (cluster["a"], cluster["b"]):
            assert (await host.call(host.backend.reports.topology())).arbiter_responded

    simulate(scenario)
