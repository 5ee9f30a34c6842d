"""Tests of the `route` kit when AWS is healthy."""

from contextlib import closing
from ipaddress import ip_network

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.route import RouteKit
from recovery_kits.route.tables import parse_tables
from tests.aws_server import AwsServer, World
from tests.kits.route.harness import Node, operations, targets

pytestmark = pytest.mark.slow

OTHER_TABLE = "rtb-0123456789abcdef0"
OTHER_INTERFACE = "eni-0123456789abcdef0"


def delete_route(server: AwsServer, world: World, table: str) -> None:
    with closing(server.ec2()) as client:
        client.delete_route(RouteTableId=table, DestinationCidrBlock=world.destination)


def test_read_tables_ignores_propagated_route() -> None:
    """EC2 may list the propagated route first, but a static route takes precedence."""
    to = {"DestinationCidrBlock": "10.1.0.10/32", "State": "active"}
    theirs = to | {"GatewayId": "vgw-0123456789abcdef0", "Origin": "EnableVgwRoutePropagation"}
    ours = to | {"NetworkInterfaceId": OTHER_INTERFACE, "Origin": "CreateRoute"}
    for routes, target in (([theirs, ours], OTHER_INTERFACE), ([theirs], None)):
        answer = {"RouteTables": [{"RouteTableId": OTHER_TABLE, "Routes": routes}]}
        assert parse_tables(answer, ip_network("10.1.0.10/32"))[OTHER_TABLE].target == target


def test_restore_updates_every_table_and_is_idempotent(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    for _ in range(2):
        db_02.restore()
        assert targets(aws_server, world) == [db_02.interface] * 2
        assert db_02.check().health is Health.OK


def test_details_report_routes_as_last_read(db_02: Node, aws_server: AwsServer, world: World) -> None:
    def reported() -> dict[str, str | None]:
        return {route["table"]: route["target"] for route in kit.details()["routes"]}

    kit, (first, second) = db_02.kit(), world.route_tables
    assert kit.details() == {}
    db_02.run_action(kit.restore())
    delete_route(aws_server, world, second)
    assert reported() == {first: db_02.interface, second: db_02.interface}
    db_02.run_action(kit.quick_check())
    assert reported() == {first: db_02.interface, second: None}


def test_restore_creates_missing_route(db_02: Node, aws_server: AwsServer, world: World) -> None:
    delete_route(aws_server, world, world.route_tables[1])
    for _ in range(2):
        db_02.restore()
        assert targets(aws_server, world) == [db_02.interface] * 2


def test_restore_routes_non_canonical_ipv6_destination(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    destination = ip_network("FD00:0:0:0::10/128")
    for _ in range(2):
        db_02.restore(destination=destination)
        assert db_02.check(destination=destination).health is Health.OK
    assert targets(aws_server, world, "fd00::10/128") == [db_02.interface] * 2
    assert targets(aws_server, world) != [db_02.interface] * 2  # The IPv4 routes are unchanged.


def test_restore_routes_network_prefix(db_02: Node, aws_server: AwsServer, world: World) -> None:
    db_02.restore(destination=ip_network("10.2.0.0/24"))
    assert targets(aws_server, world, "10.2.0.0/24") == [db_02.interface] * 2


def test_remove_makes_no_calls_and_leaves_route(db_01: Node, aws_server: AwsServer, world: World) -> None:
    db_01.restore()
    aws_server.clear_calls_and_faults()
    for _ in range(2):
        db_01.remove()
    assert aws_server.control.journal() == []
    assert targets(aws_server, world) == [db_01.interface] * 2


@pytest.mark.usefixtures("at_once")
def test_recover_takes_a_stolen_route_back(
    db_01: Node, db_02: Node, aws_server: AwsServer, world: World
) -> None:
    db_02.restore(route_tables=world.route_tables[:1])
    assert db_01.check().health is Health.FAILED
    for _ in range(2):
        db_01.recover()
        assert targets(aws_server, world) == [db_01.interface] * 2
        assert db_01.check().health is Health.OK


@pytest.mark.usefixtures("at_once")
def test_restore_writes_all_tables_before_one_read_back(db_02: Node, aws_server: AwsServer) -> None:
    db_02.restore()
    assert operations(aws_server) == ["ec2:ReplaceRoute", "ec2:ReplaceRoute", "ec2:DescribeRouteTables"]


@pytest.mark.usefixtures("at_once")
def test_check_makes_one_call_for_all_tables(db_01: Node, aws_server: AwsServer) -> None:
    for _ in range(2):
        assert db_01.check().health is Health.OK
    assert operations(aws_server) == ["ec2:DescribeRouteTables"] * 2
    assert RouteKit.default_check_interval_ms == 30_000


@pytest.mark.usefixtures("at_once")
def test_check_names_misdirected_tables_and_their_targets(db_01: Node, db_02: Node, world: World) -> None:
    db_02.restore(route_tables=world.route_tables[1:])
    check = db_01.check()
    assert check.health is Health.FAILED
    assert check.why == f"{world.route_tables[1]} points at {db_02.interface} instead of {db_01.interface}"
    assert (
        db_02.check().why
        == f"{world.route_tables[0]} points at {db_01.interface} instead of {db_02.interface}"
    )


def test_a_check_names_missing_routes_and_tables(db_01: Node, aws_server: AwsServer, world: World) -> None:
    delete_route(aws_server, world, world.route_tables[0])
    check = db_01.check(route_tables=(*world.route_tables, OTHER_TABLE))
    assert check.health is Health.FAILED
    assert (
        check.why == f"{world.route_tables[0]} has no route to the destination; {OTHER_TABLE} does not exist"
    )


def test_check_fails_on_blackhole_route(db_01: Node, aws_server: AwsServer, world: World) -> None:
    with closing(aws_server.ec2()) as client:
        client.stop_instances(InstanceIds=[world.node("db-01").instance_id])
    check = db_01.check()
    assert check.health is Health.FAILED
    assert "blackhole" in check.why


def test_restore_fails_when_route_is_blackhole(db_02: Node, aws_server: AwsServer, world: World) -> None:
    with closing(aws_server.ec2()) as client:
        client.stop_instances(InstanceIds=[world.node("db-02").instance_id])
    with pytest.raises(KitError, match="blackhole"):
        db_02.restore()


def test_restore_names_failing_table_and_updates_others(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    with pytest.raises(KitError) as caught:
        db_02.restore(route_tables=(OTHER_TABLE, *world.route_tables))
    assert not isinstance(caught.value, Unanswered)
    assert str(caught.value).startswith(
        f"route-vip: restore: {OTHER_TABLE}: ReplaceRoute: InvalidRouteTableID.NotFound"
    )
    assert all(table not in str(caught.value) for table in world.route_tables)
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_nonexistent_interface_fails_restore_without_changing_routes(
    db_01: Node, aws_server: AwsServer, world: World
) -> None:
    with pytest.raises(KitError, match=r"InvalidNetworkInterfaceID\.NotFound") as caught:
        db_01.restore(interface=OTHER_INTERFACE)
    assert not isinstance(caught.value, Unanswered)
    assert targets(aws_server, world) == [db_01.interface] * 2


def test_validate_accepts_healthy_setup(db_01: Node) -> None:
    assert list(db_01.validate()) == []


def test_validate_reports_source_dest_check_with_fix(db_01: Node, aws_server: AwsServer) -> None:
    with closing(aws_server.ec2()) as client:
        client.modify_network_interface_attribute(
            NetworkInterfaceId=db_01.interface, SourceDestCheck={"Value": True}
        )
    (finding,) = db_01.validate()
    assert "source/dest check is enabled" in finding.problem
    assert finding.remedy == (
        "aws ec2 modify-network-interface-attribute "
        f"--network-interface-id {db_01.interface} --no-source-dest-check"
    )


def test_validate_reports_missing_table_and_interface(db_01: Node, world: World) -> None:
    tables = (*world.route_tables, OTHER_TABLE)
    problems = [each.problem for each in db_01.validate(route_tables=tables, interface=OTHER_INTERFACE)]
    assert problems == [
        f"route table {OTHER_TABLE} does not exist in this region",
        f"{OTHER_INTERFACE} does not exist in this region",
    ]


def test_validate_reports_table_of_other_vpc(db_01: Node, aws_server: AwsServer, world: World) -> None:
    with closing(aws_server.ec2()) as client:
        vpc = client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
        table = client.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
    (finding,) = db_01.validate(route_tables=(*world.route_tables, table))
    assert vpc in finding.problem
