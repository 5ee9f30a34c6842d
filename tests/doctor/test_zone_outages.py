"""Tests for the analysis of availability-zone outages, on constructed facts."""

import random
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from agent.config.tables import PRESETS
from agent.core.ids import NodeId
from agent.doctor.contract import DoctorOutcome, DoctorVerdict, FactUnavailableError
from agent.doctor.host_network import HostNetwork, PathRoute, Resolvers, parse_environment, parse_resolv_conf
from agent.doctor.limits import check_outage_tolerance
from agent.doctor.topology import DhcpOptions, Forwarder, Subnet, Topology, VpcEndpoint, VpcRoute
from agent.doctor.zone_outages import ZoneOutages, check_source_routing
from tests.doctor.example_account import GOOD, config, instance, interface, problems, table

A, C, D = "ap-northeast-1a", "ap-northeast-1c", "ap-northeast-1d"
OK, PROBLEM, UNKNOWN = DoctorOutcome.OK, DoctorOutcome.PROBLEM, DoctorOutcome.UNKNOWN
CONFIG = config(settings='quorum = "majority"', tables='[arbiter]\nkind = "dynamodb"\ntable = "votes"')
DENIED = FactUnavailableError("UnauthorizedOperation", "grant the permission")
SUBNETS = {"1": (A, 3), "2": (C, 6), "public-a": (A, 10), "public-c": (C, 11), "public-d": (D, 12)}
TOPOLOGY = Topology(
    subnets={
        name: Subnet(id=name, vpc="vpc-1", zone=zone, blocks=(ip_network(f"10.0.{octet}.0/24"),))
        for name, (zone, octet) in SUBNETS.items()
    },
    nat_gateways={f"nat-{zone}": Forwarder(subnet=f"public-{zone}") for zone in "acd"}
    | {
        "nat-regional": Forwarder(subnet=None),
        "nat-failed": Forwarder(subnet="public-c", is_available=False),
    },
    nat_instances={"eni-nat": Forwarder(subnet="public-a"), "eni-loop": Forwarder(subnet="2")},
    endpoints={},
    dhcp_options={"vpc-1": DhcpOptions(id="dopt-1", resolvers=("AmazonProvidedDNS",))},
)
NETWORK = HostNetwork(resolvers=Resolvers(source="resolv.conf", addresses=("10.0.0.2",)))


def route(destination: str, target: str) -> VpcRoute:
    return VpcRoute(destination=ip_network(destination), target=target)


def outages(
    target: str = "nat-c", network: HostNetwork = NETWORK, extra: tuple[VpcRoute, ...] = (), **changes: Any
) -> ZoneOutages:
    """Return the analysis of a VPC in which the default route of db-02 points to `target`."""
    local = route("10.0.0.0/16", "local")
    tables = (
        table("1", "1", routes=(local, route("0.0.0.0/0", "nat-a"))),
        table("2", "2", routes=(local, route("0.0.0.0/0", target), *extra)),
        table("0", main=True, routes=(local, route("0.0.0.0/0", "igw-1"))),
    )
    cloud = replace(
        GOOD,
        interfaces={
            address: replace(interface(number, address), subnet=str(number))
            for number, address in ((1, "10.0.3.4"), (2, "10.0.6.4"))
        },
        instances={f"i-{n}": replace(instance(n, zone), subnet=str(n)) for n, zone in ((1, A), (2, C))},
        tables={entry.id: entry for entry in tables},
        topology=replace(TOPOLOGY, **changes),
    )
    return ZoneOutages(CONFIG, NodeId("db-01"), cloud, network)


def endpoint(service: str, **fields: Any) -> dict[str, VpcEndpoint]:
    name = f"com.amazonaws.ap-northeast-1.{service}"
    return {service: VpcEndpoint(id=f"vpce-{service}", vpc="vpc-1", service=name, **fields)}


def outcomes(verdicts: Iterable[DoctorVerdict], zone: str = A) -> set[DoctorOutcome]:
    return {verdict.outcome for verdict in verdicts if verdict.text.startswith(f"if {zone} fails")}


def test_vpc_with_nat_gateway_per_zone_has_no_findings() -> None:
    analysis = outages()
    assert [verdict.text for verdict in analysis.check_votes()] == [
        f"if {zone} fails, 2 of 3 votes would remain (missing: {node}), and quorum needs 2"
        for zone, node in ((A, "db-01"), (C, "db-02"))
    ]
    for check in (
        analysis.check_aws_access,
        analysis.check_resolvers,
        analysis.check_local_resolvers,
        analysis.check_path_tables,
    ):
        assert {verdict.outcome for verdict in check()} == {OK}


@pytest.mark.parametrize(
    ("target", "outcome", "named"),
    [
        ("nat-a", PROBLEM, "NAT gateway nat-a"),
        ("eni-nat", PROBLEM, "eni-nat"),
        ("nat-failed", PROBLEM, "nat-failed is not available"),
        ("igw-1", PROBLEM, "no public address"),
        ("eni-loop", PROBLEM, "no working route"),
        ("tgw-1", UNKNOWN, "tgw-1"),
        ("nat-unlisted", UNKNOWN, "nat-unlisted"),
    ],
)
def test_default_route_of_standby_decides_votes_and_access(
    target: str, outcome: DoctorOutcome, named: str
) -> None:
    analysis = outages(target)
    findings = problems([*analysis.check_votes(), *analysis.check_aws_access()])
    assert len(findings) == 3  # The votes, DynamoDB and EC2.
    assert outcomes(findings) == {outcome}
    assert all(named in finding.text and finding.remedy for finding in findings)


def test_nat_gateway_in_zone_without_nodes_costs_access_but_not_quorum() -> None:
    analysis = outages("nat-d")
    assert outcomes(analysis.check_votes(), D) == {OK}
    assert outcomes(analysis.check_aws_access(), D) == {OK, PROBLEM}
    assert problems(outages("nat-regional").check_aws_access()) == []


@pytest.mark.parametrize("fact", ["subnets", "nat_gateways", "endpoints"])
def test_denied_fact_is_unknown(fact: str) -> None:
    changes: dict[str, Any] = {fact: DENIED}
    analysis = outages(**changes)
    assert {verdict.outcome for verdict in (*analysis.check_votes(), *analysis.check_aws_access())} == {
        UNKNOWN
    }


def test_gateway_endpoint_helps_only_its_route_tables() -> None:
    first, second = table("1").id, table("2").id
    assert problems(outages("nat-a", endpoints=endpoint("dynamodb", tables=(second,))).check_votes()) == []
    (finding,) = problems(outages("nat-a", endpoints=endpoint("dynamodb", tables=(first,))).check_votes())
    assert finding.remedy.endswith(f"vpce-dynamodb --add-route-table-ids {second}")


@pytest.mark.parametrize(
    ("subnets", "has_private_dns", "count"), [(("1",), True, 1), (("1", "2"), True, 0), (("1",), False, 0)]
)
def test_interface_endpoint_in_one_zone_overrides_nat_gateway(
    subnets: tuple[str, ...], has_private_dns: bool, count: int
) -> None:
    analysis = outages(endpoints=endpoint("ec2", subnets=subnets, has_private_dns=has_private_dns))
    assert ["vpce-ec2" in finding.text for finding in problems(analysis.check_aws_access())] == [True] * count


@pytest.mark.parametrize(
    ("addresses", "no_proxy", "outcome"),
    [
        (["10.0.3.8"], "", PROBLEM),
        (["10.0.3.8", "10.0.6.8"], "", OK),
        (["10.0.3.8"], "localhost, .amazonaws.com", OK),
        (["192.0.2.8"], "", UNKNOWN),
        ([], "", UNKNOWN),
    ],
)
def test_proxy_must_survive_zone(addresses: list[str], no_proxy: str, outcome: DoctorOutcome) -> None:
    environment = parse_environment(f'HTTPS_PROXY="http://user:secret@squid:3128"\nno_proxy={no_proxy}', {})
    assert environment["https_proxy"] == "squid"
    network = replace(NETWORK, environment=environment, hosts={"squid": tuple(map(ip_address, addresses))})
    assert outcomes(outages(network=network).check_aws_access()) == {outcome}


def test_default_route_through_second_interface_uses_its_subnets_table() -> None:
    network = replace(NETWORK, default_source=ip_address("10.0.6.9"))
    assert outcomes(outages(network=network).check_votes(), C) == {PROBLEM}


@pytest.mark.parametrize(
    ("resolvers", "timeout_s", "outcome"),
    [
        (("10.0.6.53",), 1, PROBLEM),
        (("10.0.6.53", "10.0.3.53"), 5, PROBLEM),
        (("10.0.6.53", "10.0.3.53"), 1, OK),
        (("169.254.169.253", "10.0.6.53"), 5, OK),
        (("192.0.2.53",), 5, UNKNOWN),
        (("127.0.0.1",), 5, UNKNOWN),
    ],
)
def test_resolvers_must_survive_zone(
    resolvers: tuple[str, ...], timeout_s: int, outcome: DoctorOutcome
) -> None:
    text = (
        "".join(f"nameserver {address}\n" for address in resolvers) + f"options ndots:2 timeout:{timeout_s}"
    )
    analysis = outages(
        network=replace(NETWORK, resolvers=parse_resolv_conf(text, "resolv.conf")),
        dhcp_options={"vpc-1": DhcpOptions(id="dopt-1", resolvers=resolvers)},
    )
    assert (
        outcomes(analysis.check_resolvers(), C) == outcomes(analysis.check_local_resolvers(), C) == {outcome}
    )


def test_comm_path_through_third_zone_is_problem() -> None:
    (finding,) = outages(extra=(route("10.0.3.0/24", "nat-d"),)).check_path_tables()
    assert outcomes([finding], D) == {PROBLEM}


@pytest.mark.parametrize(("leaves_by", "outcome"), [("eth1", OK), ("eth0", PROBLEM), ("", PROBLEM)])
def test_second_interface_needs_source_routing(leaves_by: str, outcome: DoctorOutcome) -> None:
    path_route = PathRoute(
        path="eni-1", source=ip_address("10.0.12.4"), peer=NodeId("db-02"), device="eth1", leaves_by=leaves_by
    )
    (verdict,) = check_source_routing(replace(NETWORK, path_routes=(path_route,)))
    assert (verdict.outcome, "ip rule add from 10.0.12.4" in verdict.remedy) == (outcome, outcome is PROBLEM)


@pytest.mark.parametrize(
    ("preset", "on_ec2", "tolerated", "recommends"),
    [("balanced", True, 1.4, True), ("balanced", False, 1.4, False), ("conservative", True, 7.4, False)],
)
def test_tolerated_outage_follows_preset(
    preset: str, on_ec2: bool, tolerated: float, recommends: bool
) -> None:
    timed = replace(CONFIG, cluster=replace(CONFIG.cluster, heartbeat=PRESETS[preset]))
    (verdict,) = check_outage_tolerance(timed, on_ec2=on_ec2)
    assert f"the arbiter together for {tolerated} s" in verdict.text
    assert ('preset = "conservative"' in verdict.text) is recommends


def test_parsers_accept_any_text_and_keep_no_password() -> None:
    tokens = [
        "nameserver ",
        "options ",
        "timeout:",
        "https_proxy=",
        "http://u:secret@h",
        "[",
        "²",
        "1",
        "\n",
        '"',
    ]
    rng = random.Random(1)
    for _ in range(500):
        text = "".join(rng.choices(tokens, k=rng.randrange(12)))
        assert len(parse_resolv_conf(text, "file").addresses) <= 3
        assert "secret" not in str(parse_environment(text, {}))
