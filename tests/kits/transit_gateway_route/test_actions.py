"""Tests of the `transit-gateway-route` kit when AWS is healthy."""

from ipaddress import ip_network
from typing import Any

import pytest

from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.transit_gateway_route import TransitGatewayRouteKit, TransitGatewayRouteParameters
from recovery_kits.transit_gateway_route.routes import Route, describe_mismatch, parse_route
from tests.kits.transit_gateway_route.harness import DESTINATION, Gateway, Node

pytestmark = pytest.mark.slow

REPLACE, CREATE = "ec2:ReplaceTransitGatewayRoute", "ec2:CreateTransitGatewayRoute"
SEARCH = "ec2:SearchTransitGatewayRoutes"
OTHER_TABLE, OTHER_ATTACHMENT = "tgw-rtb-0123456789abcdef0", "tgw-attach-0123456789abcdef0"


def test_restore_creates_route_in_every_table_and_is_idempotent(db_01: Node, gateway: Gateway) -> None:
    for _ in range(2):
        db_01.restore()
        assert gateway.route_targets() == [db_01.attachment] * 2
        assert db_01.check().health is Health.OK


def test_takeover_replaces_or_creates_each_route(db_01: Node, db_02: Node, gateway: Gateway) -> None:
    db_01.restore()
    gateway.delete_route(gateway.tables[1])  # One route must be replaced and one created.
    db_02.restore()
    assert gateway.route_targets() == [db_02.attachment] * 2
    assert db_02.check().health is Health.OK


def test_reassert_writes_and_reads_every_table(db_01: Node, gateway: Gateway) -> None:
    """The writes are sent even though a read would show the routes pointing to this node."""
    assert TransitGatewayRouteKit.reasserts
    db_01.restore()
    gateway.server.clear_calls_and_faults()
    db_01.reassert()
    assert sorted(gateway.operations()) == [REPLACE] * 2 + [SEARCH] * 2


def test_each_table_can_use_different_attachment(db_01: Node, gateway: Gateway) -> None:
    both = (gateway.attachments["db-01"], gateway.attachments["db-02"])
    db_01.restore(attachments=both)
    assert gateway.route_targets() == list(both)
    assert db_01.check(attachments=both).health is Health.OK


def test_restore_routes_ipv6_destination(db_01: Node, gateway: Gateway) -> None:
    destination = ip_network("FD00:0:0:0::10/128")
    for _ in range(2):
        db_01.restore(destination=destination)
        assert db_01.check(destination=destination).health is Health.OK
    assert gateway.route_targets("fd00::10/128") == [db_01.attachment] * 2
    assert gateway.route_targets() == [None, None]


def test_remove_makes_no_calls_and_leaves_routes(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    gateway.server.clear_calls_and_faults()
    for _ in range(2):
        db_01.remove()
    assert gateway.operations() == []
    assert gateway.route_targets() == [db_01.attachment] * 2


@pytest.mark.usefixtures("at_once")
def test_route_drift_fails_check_and_is_recovered(db_01: Node, db_02: Node, gateway: Gateway) -> None:
    first, second = gateway.tables
    db_01.restore()
    db_02.restore(route_tables=(first,))
    gateway.delete_route(second)
    check = db_01.check()
    assert check.health is Health.FAILED
    assert check.why == (
        f"{first} points at {db_02.attachment} instead of {db_01.attachment}; "
        f"{second} has no static route to the destination"
    )
    db_01.recover()
    assert gateway.route_targets() == [db_01.attachment] * 2
    assert db_01.check().health is Health.OK


def test_check_makes_one_call_per_table(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    gateway.server.clear_calls_and_faults()
    for _ in range(2):
        assert db_01.check().health is Health.OK
    assert gateway.operations() == [SEARCH] * 4
    assert TransitGatewayRouteKit.default_check_interval_ms == 30_000


def test_check_fails_on_blackhole_route(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    gateway.client.delete_transit_gateway_vpc_attachment(TransitGatewayAttachmentId=db_01.attachment)
    check = db_01.check()
    assert check.health is Health.FAILED
    assert "has a blackhole route" in check.why


def test_static_blackhole_fails_check_and_is_replaced(db_01: Node, gateway: Gateway) -> None:
    for table in gateway.tables:
        gateway.client.create_transit_gateway_route(
            TransitGatewayRouteTableId=table, DestinationCidrBlock=DESTINATION, Blackhole=True
        )
    check = db_01.check()
    assert check.health is Health.FAILED
    assert "drops the packets" in check.why
    db_01.recover()
    assert db_01.check().health is Health.OK


def test_restore_names_failing_table_and_updates_others(db_01: Node, gateway: Gateway) -> None:
    with pytest.raises(KitError) as caught:
        db_01.restore(route_tables=(OTHER_TABLE, *gateway.tables))
    assert not isinstance(caught.value, Unanswered)
    assert f"restore: {OTHER_TABLE}: CreateTransitGatewayRoute: InvalidRouteTableID.NotFound" in str(
        caught.value
    )
    assert all(table not in str(caught.value) for table in gateway.tables)
    assert gateway.route_targets() == [db_01.attachment] * 2
    check = db_01.check(route_tables=(OTHER_TABLE, *gateway.tables))
    assert (check.health, check.everywhere) == (Health.FAILED, True)


def test_nonexistent_attachment_fails_restore_without_changing_routes(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    with pytest.raises(KitError, match=r"InvalidTransitGatewayAttachmentID\.NotFound") as caught:
        db_01.restore(attachments=(OTHER_ATTACHMENT,))
    assert not isinstance(caught.value, Unanswered)
    assert gateway.route_targets() == [db_01.attachment] * 2


def search_response(state: str, *attachments: str) -> dict[str, Any]:
    leads_to = [{"TransitGatewayAttachmentId": each} for each in attachments]
    return {"Routes": [{"State": state, "TransitGatewayAttachments": leads_to}]}


def test_read_route_ignores_deleting_or_deleted_route() -> None:
    for state in ("deleting", "deleted"):
        assert parse_route(search_response(state, OTHER_ATTACHMENT)) is None


def test_pending_route_is_reported_as_pending() -> None:
    route = parse_route(search_response("pending", OTHER_ATTACHMENT))
    assert route == Route((OTHER_ATTACHMENT,), "pending")
    assert describe_mismatch(route, OTHER_ATTACHMENT) == "has a route in state pending"


def test_validate_accepts_healthy_setup(db_01: Node) -> None:
    assert list(db_01.validate()) == []


def test_validate_reports_missing_table_and_attachment(db_01: Node, gateway: Gateway) -> None:
    problems = [
        each.problem
        for each in db_01.validate(
            route_tables=(*gateway.tables, OTHER_TABLE), attachments=(OTHER_ATTACHMENT,)
        )
    ]
    assert problems == [
        f"transit gateway route table {OTHER_TABLE} does not exist in this region",
        f"VPC attachment {OTHER_ATTACHMENT} does not exist in this region",
    ]


def test_validate_reports_table_of_other_transit_gateway(db_01: Node, gateway: Gateway) -> None:
    other = gateway.client.create_transit_gateway()["TransitGateway"]["TransitGatewayId"]
    table = gateway.table(other)
    (finding,) = db_01.validate(route_tables=(*gateway.tables, table))
    assert finding.problem == f"{table} belongs to {other}, but {db_01.attachment} belongs to {gateway.id}"


def test_validate_reports_attachment_of_other_vpc(db_01: Node, gateway: Gateway) -> None:
    (finding,) = db_01.validate(attachments=(gateway.attachments["db-02"],))
    assert f"but this node is in {gateway.world.vpc_id}" in finding.problem


def test_validate_reports_attachment_without_subnet_in_node_zone(db_02: Node, gateway: Gateway) -> None:
    """The instance of db-02 is in zone c of db-01's VPC, whose attachment has a subnet only in zone a."""
    (finding,) = db_02.validate(attachments=(gateway.attachments["db-01"],))
    assert "has no subnet in this node's zone ap-northeast-1c" in finding.problem
    assert "--add-subnet-ids" in finding.remedy


def test_declared_permissions_match_calls_made(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    db_01.check()
    db_01.validate()
    kit = db_01.kit()
    needed = kit.permissions(kit.parameters)
    assert set(gateway.operations()) == {action for each in needed for action in each.actions}
    moves, looks, _everywhere = needed
    start = "arn:{partition}:ec2:{region}:{account}:transit-gateway-"
    assert looks.resources == tuple(f"{start}route-table/{each}" for each in gateway.tables)
    assert moves.resources == (*looks.resources, f"{start}attachment/{db_01.attachment}")


def test_role_arn_replaces_route_permissions_with_assume_role(db_01: Node) -> None:
    role = "arn:aws:iam::123456789012:role/network"
    kit = db_01.kit(role_arn=role)
    actions = {each.actions: each.resources for each in kit.permissions(kit.parameters)}
    assert actions == {
        ("ec2:DescribeInstances", "ec2:DescribeSubnets"): ("*",),
        ("sts:AssumeRole",): (role,),
    }


@pytest.mark.parametrize(
    ("tables", "attachments", "says"),
    [
        (
            (OTHER_TABLE, OTHER_TABLE),
            (OTHER_ATTACHMENT,),
            f"route_tables: {OTHER_TABLE} is listed twice",
        ),
        (
            (OTHER_TABLE,),
            (OTHER_ATTACHMENT,) * 2,
            "attachments: list one attachment for all route_tables, or one per table",
        ),
    ],
)
def test_invalid_parameters_are_rejected(
    tables: tuple[str, ...], attachments: tuple[str, ...], says: str
) -> None:
    with pytest.raises(BadParameter, match=says):
        TransitGatewayRouteParameters(
            destination=ip_network(DESTINATION), route_tables=tables, attachments=attachments
        )
