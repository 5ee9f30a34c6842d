"""Tests for the doctor's checks of the VPC requirements of forwarding and self-balancing."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from agent.aws import AwsSession
from agent.config.model import Config
from agent.doctor.cloud import SecurityGroupRule
from agent.doctor.contract import DoctorOutcome
from agent.doctor.forwarding import Backends, check_groups, check_routes, describe_backends
from agent.doctor.networks import check_security_groups
from tests.aws_server import REGION, AwsServer, World
from tests.doctor.example_account import (
    ALLOW_ALL,
    GOOD,
    ROUTE,
    config,
    group,
    interface,
    problems,
    rule,
    table,
)

TABLES = """
[hierarchy.app.resource.ip]
kit = "ip"
depends_on = ["lb"]
address = "10.1.0.10/32"
device = "eth0"

[hierarchy.app.resource.lb]
kit = "haproxy"
listen = ["10.1.0.10:389"]
pool = "directory"
{balancer}

[pool.directory]
protocol = "tcp"
{pool}
"""
MEMBERS = 'members = ["10.0.3.31:1389"]'


def balancer(mode: str, members: str = MEMBERS, route: str = ROUTE) -> Config:
    own, pool = ("self_balancing = true", "") if mode == "self" else ("", f'forward = "{mode}"\n')
    return config(route + 'depends_on = ["ip"]', tables=TABLES.format(balancer=own, pool=pool + members))


def backends(subnet: str = "subnet-a", incoming: SecurityGroupRule = ALLOW_ALL) -> dict[str, Backends]:
    eni = replace(interface(3, "10.0.3.31"), subnet=subnet)
    return {"directory": Backends({"10.0.3.31": eni}, group("sg-3", [incoming]))}


@pytest.mark.parametrize("mode", ["nat", "self"])
def test_suitable_vpc_passes(mode: str) -> None:
    for check in (check_routes, check_groups):
        assert [verdict.outcome for verdict in check(balancer(mode), GOOD, backends())] == [DoctorOutcome.OK]


def test_address_without_route_is_a_problem() -> None:
    script = 'kit = "generic"\nid = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n'
    (verdict,) = check_routes(balancer("self", route=script), GOOD, {})
    assert 'destination = "10.1.0.10/32"' in verdict.remedy
    (verdict,) = check_routes(balancer("direct", 'members = ["10.0.3.31:389"]', script), GOOD, {})
    assert verdict.remedy == 'set forward = "nat" in [pool.directory]'


def test_backend_in_unmanaged_main_table_is_a_problem() -> None:
    cloud = replace(GOOD, tables={item.id: item for item in (table("a", "subnet-a"), table("f", main=True))})
    (verdict,) = check_routes(balancer("nat"), cloud, backends("subnet-1"))
    assert verdict.outcome is DoctorOutcome.PROBLEM
    assert "rtb-0000000000000000f" in verdict.remedy


def test_backend_without_known_eni_is_unknown() -> None:
    (verdict,) = check_routes(balancer("nat"), GOOD, {"directory": Backends({}, {})})
    assert verdict.outcome is DoctorOutcome.UNKNOWN


@pytest.mark.parametrize(
    ("incoming", "outcome"),
    [
        (rule("tcp", 1389, 1389, "10.0.0.0/16", groups=("sg-1", "sg-2")), DoctorOutcome.PROBLEM),
        (rule("udp", 1389, 1389, "10.1.0.10/32"), DoctorOutcome.PROBLEM),
        (rule("tcp", 1389, 1389, prefix_lists=("pl-1",)), DoctorOutcome.UNKNOWN),
        (rule("tcp", 1389, 1389, "10.1.0.0/24"), DoctorOutcome.OK),
    ],
)
def test_backend_must_admit_virtual_address_by_cidr(
    incoming: SecurityGroupRule, outcome: DoctorOutcome
) -> None:
    (verdict,) = check_groups(balancer("nat"), GOOD, backends(incoming=incoming))
    assert verdict.outcome is outcome


def test_gaps_in_ephemeral_ports_are_warnings_in_both_directions() -> None:
    low = rule("tcp", 0, 40_000, "10.0.0.0/16")
    for resumes_at, expected in ((40_001, []), (40_002, ["egress", "ingress"])):
        rules = [low, rule("tcp", resumes_at, 65_535, "10.0.0.0/8")]
        cloud = replace(GOOD, groups=group("sg-1") | group("sg-2", rules, rules))
        verdicts = problems(check_groups(balancer("nat"), cloud, backends()))
        for verdict, direction in zip(verdicts, expected, strict=True):
            assert verdict.outcome is DoctorOutcome.WARNING
            assert f"{direction} --group-id sg-2" in verdict.remedy


def test_only_self_balancing_needs_the_tunnel_port() -> None:
    rules = [rule(protocol, 7400, 7400, "10.0.0.0/16") for protocol in ("tcp", "udp")]
    cloud = replace(GOOD, groups=group("sg-1") | group("sg-2", rules))
    assert not problems(check_security_groups(balancer("nat"), cloud))
    (verdict,) = problems(check_security_groups(balancer("self"), cloud))
    assert "the tunnel of lb (UDP 7411) from db-01 to db-02" in verdict.text


@pytest.mark.parametrize(
    "members", ['members = ["10.0.3.4:389"]', 'members_by = "tag:role=ldap"\nport = 389']
)
def test_listed_and_discovered_backends_are_described(
    aws_server: AwsServer, world: World, members: str
) -> None:
    with closing(aws_server.ec2()) as client:
        client.create_tags(Resources=[world.nodes[0].instance_id], Tags=[{"Key": "role", "Value": "ldap"}])
    cloud = replace(GOOD, vpcs={world.vpc_id: ()})
    with closing(AwsSession(REGION)) as session:
        found = asyncio.run(describe_backends(session, balancer("nat", members), cloud))["directory"]
    assert isinstance(found, Backends)
    assert [eni.id for eni in found.interfaces.values()] == [world.nodes[0].interfaces[0].id]
    assert set(found.groups) == set(found.interfaces["10.0.3.4"].groups)


@pytest.mark.parametrize(("affinity", "is_needed"), [("client", True), ("active", False)])
def test_only_shared_affinity_needs_the_peer_port(affinity: str, *, is_needed: bool) -> None:
    rules = [rule(protocol, 7400, 7400, "10.0.0.0/16") for protocol in ("tcp", "udp")]
    cloud = replace(GOOD, groups=group("sg-1") | group("sg-2", rules))
    pool = f'affinity = "{affinity}"\n{MEMBERS}'
    tables = TABLES.replace('"tcp"', '"http"').format(balancer="", pool=pool)
    cluster = config(ROUTE + 'depends_on = ["ip"]', tables=tables)
    texts = [verdict.text for verdict in problems(check_security_groups(cluster, cloud))]
    assert ["the affinity of lb (TCP 7410)" in text for text in texts] == [True] * is_needed
