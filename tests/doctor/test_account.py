"""Tests for the checks of `kage doctor` that evaluate the collected description of the AWS account."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from ipaddress import ip_network

import pytest

from agent.config.model import Config
from agent.core.ids import NodeId
from agent.doctor import account
from agent.doctor.cloud import Cloud
from agent.doctor.collect import parse_tables
from agent.doctor.contract import DoctorOutcome, DoctorVerdict, FactUnavailableError
from tests.doctor.example_account import (
    GOOD,
    ROUTE,
    config,
    interface,
    problems,
    table,
    with_instance,
    with_interface,
)

DB_01 = NodeId("db-01")
AccountCheck = Callable[[Config, Cloud], Iterable[DoctorVerdict]]


def addresses(configured: Config, cloud: Cloud) -> Iterable[DoctorVerdict]:
    return account.check_addresses(configured, cloud, DB_01)


def metadata(configured: Config, cloud: Cloud) -> Iterable[DoctorVerdict]:
    return account.check_metadata_options(configured, cloud, in_container=False)


ACCOUNT_CHECKS: tuple[AccountCheck, ...] = (
    addresses,
    metadata,
    account.check_zones,
    account.check_instance_profiles,
    account.check_source_dest_checks,
    account.check_virtual_addresses,
    account.check_client_routes,
)


@pytest.mark.parametrize("decide", ACCOUNT_CHECKS)
def test_every_check_reports_ok_for_healthy_account(decide: AccountCheck) -> None:
    verdicts = list(decide(config(), GOOD))
    assert verdicts
    assert problems(verdicts) == []


PROBLEM_CASES: dict[str, tuple[AccountCheck, Cloud, str, str]] = {
    "an address that nothing has": (
        addresses,
        replace(
            GOOD, interfaces={"10.0.3.4": with_interface(1).interface(config().paths[0].addresses[DB_01])}
        ),
        "db-02: no ENI in this AWS account has the comm path address 10.0.6.4",
        "describe-network-interfaces",
    ),
    "an ENI that is attached to nothing": (
        addresses,
        with_interface(2, instance=None),
        "db-02: its comm path addresses must belong to one EC2 instance, but belong to no instance",
        "attach",
    ),
    "another machine": (
        addresses,
        replace(GOOD, local_instance_id="i-9"),
        "the addresses of db-01 belong to i-1, but this host is i-9",
        "--node",
    ),
    "a node that is stopped": (
        addresses,
        with_instance(2, state="stopped"),
        "db-02: instance i-2 is stopped instead of running",
        "start-instances --instance-ids i-2",
    ),
    "one zone": (
        account.check_zones,
        with_instance(2, zone="ap-northeast-1a"),
        (
            "all nodes of app are in ap-northeast-1a, so an outage of that "
            "availability zone would stop the hierarchy"
        ),
        "another availability zone",
    ),
    "IMDS off": (
        metadata,
        with_instance(1, metadata_endpoint="disabled"),
        "db-01: the instance metadata service (IMDS) is disabled on i-1",
        "--http-endpoint enabled",
    ),
    "no role": (
        account.check_instance_profiles,
        with_instance(2, has_profile=False),
        "db-02: i-2 has no instance profile, so its agent has no AWS credentials",
        "associate-iam-instance-profile --instance-id i-2",
    ),
    "packets dropped on the other node": (
        account.check_source_dest_checks,
        with_interface(2, checks_source=True),
        (
            "it on db-02, assuming that eni-2 is that node's network device eth0: "
            "the source/destination check is enabled on "
            "eni-2, so the ENI drops packets routed to the virtual address"
        ),
        "--network-interface-id eni-2 --no-source-dest-check",
    ),
    "a virtual address of the VPC's": (
        account.check_virtual_addresses,
        replace(GOOD, vpcs={"vpc-1": (ip_network("10.0.0.0/15"),)}),
        "the route destination 10.1.0.10/32 overlaps the VPC's CIDR block 10.0.0.0/15 of vpc-1",
        "outside",
    ),
    "a table without a subnet": (
        account.check_client_routes,
        replace(GOOD, tables={each.id: each for each in (table("a", "subnet-a"), table("c"))}),
        "route table rtb-0000000000000000c is not associated with any subnet, so no client uses its route",
        "associate-route-table --route-table-id rtb-0000000000000000c",
    ),
}


@pytest.mark.parametrize("name", PROBLEM_CASES)
def test_account_problem_is_reported_with_remedy(name: str) -> None:
    decide, cloud, text, remedy = PROBLEM_CASES[name]
    (bad,) = problems(decide(config(), cloud))
    assert (bad.outcome, bad.text) == (DoctorOutcome.PROBLEM, text)
    assert remedy in bad.remedy


def test_container_requires_imds_hop_limit_of_two() -> None:
    first, second = account.check_metadata_options(config(), with_instance(2, hop_limit=2), in_container=True)
    assert first.outcome is DoctorOutcome.PROBLEM
    assert first.remedy.endswith(" --instance-id i-1 --http-endpoint enabled --http-put-response-hop-limit 2")
    assert second.outcome is DoctorOutcome.OK


def test_check_outcome_is_unknown_when_facts_are_unavailable() -> None:
    (bad,) = problems(metadata(config(), with_instance(1, hop_limit=None)))
    assert bad.outcome is DoctorOutcome.UNKNOWN
    (other,) = problems(account.check_source_dest_checks(config(), with_interface(2, index=1)))
    assert other.outcome is DoctorOutcome.UNKNOWN
    assert other.remedy == "run `kage check` on db-02"
    assert other.text.endswith("only db-02 knows which of its ENIs is eth0")
    for decide in ACCOUNT_CHECKS:
        gap = FactUnavailableError("throttled")
        away = Cloud(
            local_instance_id=gap,
            interfaces=gap,
            instances=gap,
            groups=gap,
            vpcs=gap,
            tables=gap,
            subnets=gap,
        )
        try:
            verdicts = list(decide(config(), away))
        except FactUnavailableError:
            continue
        assert {each.outcome for each in verdicts} == {DoctorOutcome.UNKNOWN}


def test_source_dest_check_uses_local_device_to_eni_mapping() -> None:
    """The local eth0 may have EC2 device index 1. For other hosts, only the device indexes are known."""
    swapped = interface(9, "10.0.4.4")
    path = '[comm_path.eni-1]\npriority = 2\ndb-01 = "10.0.4.4"\ndb-02 = "10.0.7.4"\n'
    assert isinstance(GOOD.interfaces, dict)
    there = GOOD.interfaces | {
        "10.0.4.4": replace(swapped, instance="i-1", index=1, checks_source=True),
        "10.0.7.4": replace(interface(8, "10.0.7.4"), instance="i-2", index=1),
    }
    cloud = replace(GOOD, interfaces=there, devices={"eth0": "eni-9", "eth1": "eni-1"})
    here, other = account.check_source_dest_checks(config(tables=path), cloud)
    assert (here.outcome, here.text.partition(", so ")[0]) == (
        DoctorOutcome.PROBLEM,
        "it on db-01: the source/destination check is enabled on eni-9",
    )
    assert other.text == (
        "it on db-02, assuming that eni-2 is that node's network device eth0: "
        "the source/destination check is disabled on eni-2"
    )


def test_main_route_table_covers_subnets_without_association() -> None:
    cloud = replace(GOOD, tables={each.id: each for each in (table("a", "subnet-a"), table("c", main=True))})
    (good,) = account.check_client_routes(config(), cloud)
    assert good.text == (
        "subnets with a route to the virtual address: subnet-1, subnet-2, "
        "subnet-a, subnet-c; subnets without one: none"
    )


@pytest.mark.parametrize("by", ["vip", "tag:cluster=lab"])
def test_route_tables_discovered_by_vip_or_tag_are_checked(by: str) -> None:
    found = {"destinations": frozenset({"10.1.0.10/32"}), "tags": {"cluster": "lab"}}
    cloud = replace(GOOD, tables={each.id: each for each in (table("a", "subnet-a"), table("c", **found))})
    resource = f'{ROUTE.partition("route_tables")[0]}route_tables_by = "{by}"\n'
    (bad,) = problems(account.check_client_routes(config(resource), cloud))
    assert bad.text.startswith("route table rtb-0000000000000000c is not associated with any subnet")


def test_propagated_routes_are_excluded_from_route_table() -> None:
    made, told = (
        {"DestinationCidrBlock": destination, "GatewayId": "vgw-1", "Origin": origin}
        for destination, origin in (
            ("10.1.0.0/16", "CreateRoute"),
            ("10.1.0.10/32", "EnableVgwRoutePropagation"),
        )
    )
    described = {"RouteTableId": "rtb-1", "VpcId": "vpc-1", "Routes": [told, made]}
    (seen,) = parse_tables({"RouteTables": [described]}).values()
    assert seen.destinations == {"10.1.0.0/16"}


def test_source_dest_check_identifies_the_only_interface_of_a_peer_by_any_name() -> None:
    named = config(ROUTE + 'device = "ens5"\n')
    for count, outcome in ((1, DoctorOutcome.OK), (2, DoctorOutcome.UNKNOWN)):
        _, peer = account.check_source_dest_checks(named, with_instance(2, interface_count=count))
        assert peer.outcome is outcome
