"""Tests for a full run of the doctor's checks against a fake AWS that is healthy, misconfigured or failing.

The run must not modify the account or raise an exception.
"""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agent.aws.metadata import ENDPOINT_VARIABLE
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.doctor import checks
from agent.doctor.checks import ACCOUNT, CHECKS, run_checks
from agent.doctor.contract import DoctorOutcome
from agent.doctor.host_network import HostNetwork, Resolvers
from recovery_kits.registry import kits
from tests.aws_server import REGION, AwsServer, Rule, World, throttle
from tests.support.small_cluster import cluster_tables

pytestmark = pytest.mark.slow

TEXT = (
    cluster_tables()
    + """
[aws]
region = "{region}"
read_timeout = "{read_timeout}"

[comm_path.eni-1]
priority = 2
db-01 = "10.0.12.4"
db-02 = "10.0.14.4"

[hierarchy.app]
nodes = ["db-01", "db-02"]

[hierarchy.app.resource.it]
kit = "{kit}"
{parameters}
"""
)
DB_01 = NodeId("db-01")
SCRIPT = 'id = "app"\nrestore = "/bin/true"\nremove = "/bin/true"\n'
# The checks of forwarding apply only to a configuration that uses it.
ACCOUNT_CHECKS = [check.name for check in CHECKS if check.group == ACCOUNT and "forwarding" not in check.name]
CheckResults = dict[str, list[tuple[DoctorOutcome, str]]]


def make_config(kit: str, parameters: str, read_timeout: str = "2s") -> Config:
    text = TEXT.format(region=REGION, read_timeout=read_timeout, kit=kit, parameters=parameters)
    return parse(text, Path("/etc/hostname"), kits())


def route_config(world: World, read_timeout: str = "2s") -> Config:
    tables = ", ".join(f'"{table}"' for table in world.route_tables)
    parameters = f'destination = "{world.destination}"\nroute_tables = [{tables}]\n'
    return make_config("route", parameters, read_timeout)


def run_account_checks(config: Config) -> CheckResults:
    """Run all checks and return the outcomes and texts of the account checks, by check name."""
    results: CheckResults = {}
    for check, verdict in asyncio.run(run_checks(config, DB_01)):
        if check.group == ACCOUNT:
            results.setdefault(check.name, []).append((verdict.outcome, verdict.text))
    return results


@pytest.fixture(autouse=True)
def on_db_01(aws_server: AwsServer, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENDPOINT_VARIABLE, aws_server.add_metadata(world.profile("db-01")).url)
    macs = {f"eth{number}": each.mac for number, each in enumerate(world.nodes[0].interfaces)}
    monkeypatch.setattr("agent.aws.metadata._macs", lambda: macs)


@pytest.fixture
def opened(aws_server: AwsServer, world: World) -> None:
    """Put all ENIs of the nodes in a security group that allows all traffic between its members."""
    with closing(aws_server.ec2()) as client:
        group = client.create_security_group(GroupName="nodes", Description="-", VpcId=world.vpc_id)[
            "GroupId"
        ]
        own: Any = [{"IpProtocol": "-1", "UserIdGroupPairs": [{"GroupId": group}]}]
        client.authorize_security_group_ingress(GroupId=group, IpPermissions=own)
        for interface in (each for node in world.nodes for each in node.interfaces):
            client.modify_network_interface_attribute(NetworkInterfaceId=interface.id, Groups=[group])
    aws_server.clear_calls_and_faults()


def test_doctor_describes_account_once_and_modifies_nothing(
    aws_server: AwsServer, world: World, opened: None
) -> None:
    said = run_account_checks(route_config(world))
    assert list(said) == ACCOUNT_CHECKS
    assert [text for _, text in said["addresses"]] == [
        f"node {node.name} is running as EC2 instance {node.instance_id} in {node.availability_zone}"
        for node in world.nodes
    ]
    for name in (
        "addresses",
        "zones",
        "security-groups",
        "source-checks",
        "virtual-addresses",
        "client-routes",
    ):
        assert {outcome for outcome, _ in said[name]} == {DoctorOutcome.OK}, said[name]
    # The instances of the reference cluster have no instance profile.
    assert {outcome for outcome, _ in said["profiles"]} == {DoctorOutcome.PROBLEM}
    operations = sorted(call.operation for call in aws_server.control.journal())
    assert operations == [
        "ec2:DescribeInstances",
        "ec2:DescribeNatGateways",
        # One call finds this host's ENIs, and one finds the ENIs in its VPC that have the nodes' addresses.
        *["ec2:DescribeNetworkInterfaces"] * 2,
        "ec2:DescribeRouteTables",
        "ec2:DescribeSecurityGroups",
        "ec2:DescribeSubnets",
        "ec2:DescribeVpcEndpoints",
        "ec2:DescribeVpcs",
    ]


def test_doctor_finds_security_group_that_blocks_comm_path(
    aws_server: AwsServer, world: World, opened: None
) -> None:
    with closing(aws_server.ec2()) as client:
        made = client.create_security_group(GroupName="shut", Description="-", VpcId=world.vpc_id)
        shut = world.node("db-02").interfaces[0].id
        client.modify_network_interface_attribute(NetworkInterfaceId=shut, Groups=[made["GroupId"]])
    texts = [
        text
        for outcome, text in run_account_checks(route_config(world))["security-groups"]
        if outcome is DoctorOutcome.PROBLEM
    ]
    assert (
        f"messages (TCP 7400) from db-01 to db-02 on eni-0: no security group allows this traffic into {shut}"
        in texts
    )
    assert all(" on eni-0: " in text for text in texts)  # The other comm path keeps its open group.


@pytest.mark.parametrize(
    "rule",
    [
        throttle(),
        Rule(fault="error", status=403, code="UnauthorizedOperation"),
        Rule(fault="error", status=500, code="InternalError"),
        Rule(fault="drop-before"),
        Rule(fault="hang"),
    ],
    ids=["throttled", "not permitted", "broken", "cut off", "silent"],
)
def test_aws_failure_makes_all_account_checks_unknown(
    aws_server: AwsServer, world: World, rule: Rule
) -> None:
    aws_server.control.set_faults(rule)
    said = run_account_checks(route_config(world, read_timeout="200ms"))
    assert {outcome for rows in said.values() for outcome, _ in rows} == {DoctorOutcome.UNKNOWN}
    assert list(said) == ACCOUNT_CHECKS


def test_missing_permission_makes_only_dependent_check_unknown(aws_server: AwsServer, world: World) -> None:
    denied = Rule(
        operation="ec2:DescribeSecurityGroups", fault="error", status=403, code="UnauthorizedOperation"
    )
    aws_server.control.set_faults(denied)
    said = run_account_checks(route_config(world))
    assert [outcome for outcome, _ in said["security-groups"]] == [DoctorOutcome.UNKNOWN]
    assert {outcome for outcome, _ in said["addresses"]} == {DoctorOutcome.OK}


def test_unreachable_imds_makes_only_local_identity_unknown(aws_server: AwsServer, world: World) -> None:
    aws_server.control.metadata_down(world.node("db-01").instance_id, down=True)
    said = run_account_checks(route_config(world))
    assert [outcome for outcome, _ in said["addresses"]] == [DoctorOutcome.UNKNOWN]
    assert {outcome for outcome, _ in said["zones"]} == {DoctorOutcome.OK}


def test_doctor_finds_nat_endpoint_and_resolver_in_one_zone(
    aws_server: AwsServer, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = HostNetwork(resolvers=Resolvers(source="resolv.conf", addresses=("10.0.0.2",)))
    monkeypatch.setattr(checks, "read_host_network", lambda *_: network)
    first, second = world.subnets["db-01-0"], world.subnets["db-02-0"]
    config = route_config(world, read_timeout="10s")

    def findings(name: str) -> list[tuple[DoctorOutcome, str]]:
        """Return the verdicts of one check on the outage of db-01's zone."""
        return [
            (verdict.outcome, verdict.text)
            for check, verdict in asyncio.run(run_checks(config, DB_01))
            if check.name == name and verdict.text.startswith(f"if {world.nodes[0].availability_zone} ")
        ]

    with closing(aws_server.ec2()) as client:
        gateway = client.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
        allocation = client.allocate_address(Domain="vpc")["AllocationId"]
        nat = client.create_nat_gateway(SubnetId=first, AllocationId=allocation)["NatGateway"]["NatGatewayId"]
        targets: dict[str, Any] = {first: {"GatewayId": gateway}, second: {"NatGatewayId": nat}}
        for subnet, target in targets.items():
            table = client.create_route_table(VpcId=world.vpc_id)["RouteTable"]["RouteTableId"]
            client.associate_route_table(RouteTableId=table, SubnetId=subnet)
            client.create_route(RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", **target)
        ((outcome, text),) = findings("zone-aws-access")
        assert (outcome, f"NAT gateway {nat}" in text) == (DoctorOutcome.PROBLEM, True)

        nat_instance = world.nodes[0].interfaces[0].id
        client.replace_route(
            RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", NetworkInterfaceId=nat_instance
        )
        assert f"depends on NAT instance or appliance {nat_instance}" in findings("zone-aws-access")[0][1]

        endpoint = client.create_vpc_endpoint(
            VpcId=world.vpc_id,
            ServiceName=f"com.amazonaws.{REGION}.ec2",
            VpcEndpointType="Interface",
            SubnetIds=[first, second],
            PrivateDnsEnabled=True,
        )["VpcEndpoint"]["VpcEndpointId"]
        ((outcome, text),) = findings("zone-aws-access")
        assert (outcome, endpoint in text) == (DoctorOutcome.OK, True)

        options = client.create_dhcp_options(
            DhcpConfigurations=[{"Key": "domain-name-servers", "Values": ["10.0.3.53"]}]
        )["DhcpOptions"]["DhcpOptionsId"]
        client.associate_dhcp_options(DhcpOptionsId=options, VpcId=world.vpc_id)
        ((outcome, text),) = findings("zone-dhcp-resolvers")
        assert (outcome, options in text) == (DoctorOutcome.PROBLEM, True)

    denied = Rule(
        operation="ec2:DescribeVpcEndpoints", fault="error", status=403, code="UnauthorizedOperation"
    )
    aws_server.control.set_faults(denied)
    assert [outcome for outcome, _ in findings("zone-aws-access")] == [DoctorOutcome.UNKNOWN]


def test_config_without_aws_makes_no_aws_calls(aws_server: AwsServer) -> None:
    assert run_account_checks(make_config("generic", SCRIPT)) == {}
    assert aws_server.control.journal() == []


def test_host_checks_are_unknown_when_collection_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(checks, "COLLECT_TIMEOUT_S", 0.05)
    monkeypatch.setattr(asyncio, "to_thread", never)
    verdicts = asyncio.run(run_checks(make_config("generic", SCRIPT), DB_01))
    outcomes = {(check.name, each.outcome) for check, each in verdicts if check.group == "host"}
    assert {item for item in outcomes if item[1] is not DoctorOutcome.UNKNOWN} == {
        ("leftovers", DoctorOutcome.WARNING)  # This check never changes the exit code.
    }
    assert ("clock", DoctorOutcome.UNKNOWN) in outcomes
