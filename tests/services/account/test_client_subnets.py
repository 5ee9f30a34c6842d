"""Tests of the alarm for a subnet that has had the route, and uses a route table without it."""

import shlex
from typing import Any

import pytest

from agent.aws.rate_limit import TokenBucket
from agent.services.account import client_subnets
from agent.services.account.budget import BudgetedSession
from agent.services.account.client_subnets import ClientSubnetMonitor
from tests.aws_server import World
from tests.kits.aws_harness import NO_LIMIT
from tests.services.account.harness import TAG, Node, deny

pytestmark = pytest.mark.slow


class Vpc:
    """A node whose route is in place, and a client subnet in one of its tables."""

    def __init__(self, node: Node, world: World) -> None:
        self.node, self.ec2, self.id = node, node.ec2, world.vpc_id
        self.tables = list(world.route_tables)
        self.subnet = self.create_subnet(200)
        self.associate(self.tables[0])
        self.restore()

    def create_subnet(self, number: int) -> str:
        return str(
            self.ec2.create_subnet(VpcId=self.id, CidrBlock=f"10.0.{number}.0/24")["Subnet"]["SubnetId"]
        )

    def create_table(self) -> str:
        return str(self.ec2.create_route_table(VpcId=self.id)["RouteTable"]["RouteTableId"])

    def find_table(self, name: str, value: str) -> Any:
        filters = [{"Name": "vpc-id", "Values": [self.id]}, {"Name": name, "Values": [value]}]
        return next(iter(self.ec2.describe_route_tables(Filters=filters)["RouteTables"]), {})

    def associate(self, table: str | None) -> None:
        for link in self.find_table("association.subnet-id", self.subnet).get("Associations", ()):
            if link.get("SubnetId") == self.subnet:
                self.ec2.disassociate_route_table(AssociationId=link["RouteTableAssociationId"])
        if table:
            self.ec2.associate_route_table(RouteTableId=table, SubnetId=self.subnet)

    def list_tables(self, *tables: str) -> None:
        listed = f"route_tables = {list(tables)}"
        self.node.configure(self.node.hierarchy(by="vip").replace('route_tables_by = "vip"', listed))

    def restore(self) -> None:
        self.node.run(self.node.kits["route10"].restore())

    def open_session(self) -> BudgetedSession:
        return BudgetedSession(self.node.aws, TokenBucket(NO_LIMIT))

    def check(self, between_searches: Any = lambda: None) -> list[str]:
        """Run a round, and return the tables that have a condition."""
        monitor = ClientSubnetMonitor(self.node.context, lambda: self.node.kits)
        self.node.run(monitor.check(self.open_session(), lambda: between_searches() or self.open_session()))
        return self.reported

    @property
    def reported(self) -> list[str]:
        return [found.subject.partition("/")[2] for found in self.node.context.conditions.active()]


@pytest.fixture
def vpc(node: Node, world: World, monkeypatch: pytest.MonkeyPatch) -> Vpc:
    monkeypatch.setattr(client_subnets, "CONFIRMATION_S", 0)
    return Vpc(node, world)


@pytest.mark.parametrize("by", [f"tag:{TAG}=vip", "vip"])
def test_new_table_raises_alarm_whose_command_ends_it(vpc: Vpc, by: str) -> None:
    vpc.node.configure(vpc.node.hierarchy(by=by))
    assert vpc.check() == []
    vpc.associate(table := vpc.create_table())
    assert vpc.check() == vpc.check() == [table]
    ((kind, text),) = vpc.node.events
    assert (kind, vpc.subnet in text) == ("subnet-unrouted", True)
    match shlex.split(text.partition("run: aws ec2 ")[2]):
        case ["create-tags", "--resources", resource, "--tags", tag]:
            vpc.ec2.create_tags(Resources=[resource], Tags=[dict(part.split("=") for part in tag.split(","))])
            assert vpc.check() == [table]  # The owner has yet to create the route.
            vpc.restore()
        case ["create-route", "--route-table-id", id_, "--destination-cidr-block", block, _, eni]:
            vpc.ec2.create_route(RouteTableId=id_, DestinationCidrBlock=block, NetworkInterfaceId=eni)
    assert vpc.check() == []
    assert len(vpc.node.events) == 2


def test_alarm_returns_after_agent_restart_without_a_call_and_outlasts_a_denial(vpc: Vpc) -> None:
    vpc.check()
    vpc.associate(table := vpc.create_table())
    vpc.check()
    vpc.node.context.conditions.drop(lambda _condition: True)
    vpc.node.configure(vpc.node.hierarchy())
    vpc.node.server.control.set_faults(deny("*"))
    vpc.node.run(ClientSubnetMonitor(vpc.node.context, lambda: vpc.node.kits).publish())
    assert vpc.reported == vpc.check() == [table]


def test_deleted_subnet_and_subnet_that_never_had_the_route_raise_nothing(vpc: Vpc) -> None:
    other = vpc.create_subnet(201)
    vpc.check()
    vpc.ec2.associate_route_table(RouteTableId=vpc.create_table(), SubnetId=other)
    vpc.associate(None)
    vpc.ec2.delete_subnet(SubnetId=vpc.subnet)
    assert vpc.check() == []


def test_gap_between_two_associations_raises_nothing(vpc: Vpc) -> None:
    vpc.check()
    vpc.associate(None)
    vpc.check(lambda: vpc.associate(vpc.tables[1]))
    assert vpc.node.events == []


def test_excluded_table_ends_alarm(vpc: Vpc) -> None:
    vpc.check()
    vpc.associate(table := vpc.create_table())
    assert vpc.check() == [table]
    vpc.ec2.create_tags(Resources=[table], Tags=[{"Key": TAG, "Value": "off"}])
    assert vpc.check() == []


@pytest.mark.parametrize("may_list_subnets", [True, False])
def test_subnet_that_falls_back_to_main_table_raises_alarm(vpc: Vpc, may_list_subnets: bool) -> None:
    if not may_list_subnets:
        vpc.ec2.create_network_interface(SubnetId=vpc.subnet)
        vpc.node.server.control.set_faults(deny("ec2:DescribeSubnets"))
    vpc.check()
    vpc.associate(None)
    assert vpc.check() == vpc.check() == [vpc.find_table("association.main", "true")["RouteTableId"]]
    listings = [call for call in vpc.node.server.control.journal() if call.operation == "ec2:DescribeSubnets"]
    assert may_list_subnets or len(listings) == 1


def test_subnet_that_leaves_routed_main_table_raises_alarm(vpc: Vpc) -> None:
    main = vpc.find_table("association.main", "true")["RouteTableId"]
    vpc.ec2.create_tags(Resources=[main], Tags=[{"Key": TAG, "Value": "vip"}])
    vpc.restore()
    vpc.associate(None)
    assert vpc.check() == []
    vpc.associate(table := vpc.create_table())
    assert vpc.check() == [table]


def test_unlisted_table_raises_alarm_once_its_copy_of_the_route_is_left_behind(
    vpc: Vpc, world: World
) -> None:
    vpc.list_tables(*vpc.tables)
    vpc.check()
    route = {"RouteTableId": vpc.create_table(), "DestinationCidrBlock": "10.1.0.10/32"}
    vpc.ec2.create_route(**route, NetworkInterfaceId=vpc.node.eni)
    vpc.associate(table := route["RouteTableId"])
    assert vpc.check() == []
    vpc.ec2.replace_route(**route, NetworkInterfaceId=world.node("db-02").interfaces[0].id)
    assert vpc.check() == [table]
    assert "route_tables of route10" in vpc.node.events[0][1]
    vpc.list_tables(*vpc.tables, table)
    vpc.restore()
    assert vpc.check() == []


def test_table_that_operator_has_deleted_from_the_list_raises_nothing(vpc: Vpc) -> None:
    vpc.list_tables(*vpc.tables)
    vpc.check()
    vpc.list_tables(*vpc.tables[1:])
    vpc.ec2.delete_route(RouteTableId=vpc.tables[0], DestinationCidrBlock="10.1.0.10/32")
    assert vpc.check() == []
