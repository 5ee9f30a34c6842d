"""Tests of the `transit-gateway-route` kit under AWS faults, and on a node whose authority has expired."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from agent.core.enums import Health
from recovery_kits.aws import consistency
from recovery_kits.contract import KitError, NotShownYet, Unanswered, WorksInPart
from recovery_kits.transit_gateway_route import TransitGatewayRouteKit
from recovery_kits.transit_gateway_route.routes import Route
from tests.aws_server import AwsServer, Rule, throttle
from tests.aws_server.faults import Fault
from tests.aws_server.fixtures import KEY
from tests.kits.aws_harness import CHECKS_PER_CALL, Agent, ExpiringAuthority
from tests.kits.fault_rules import internal_error, rule_id, unauthorized
from tests.kits.transit_gateway_route.harness import DESTINATION, Gateway, Node
from tests.support.waiting import wait_until

REPLACE, CREATE = "ec2:ReplaceTransitGatewayRoute", "ec2:CreateTransitGatewayRoute"
SEARCH = "ec2:SearchTransitGatewayRoutes"


@pytest.mark.parametrize(
    "rule",
    [
        throttle(REPLACE, left=2),
        throttle(CREATE, left=2),
        throttle(SEARCH, left=2),
        internal_error(CREATE, left=1),
        Rule(operation=CREATE, fault="drop-before", left=2),
        Rule(operation=CREATE, fault="drop-after", left=2),  # The retry must replace the route.
        Rule(operation=REPLACE, fault="hang", left=1),
        Rule(operation=SEARCH, fault="drop-before", left=1),
    ],
    ids=rule_id,
)
def test_restore_succeeds_despite_transient_fault(db_01: Node, gateway: Gateway, rule: Rule) -> None:
    gateway.server.control.set_faults(rule)
    db_01.restore()
    gateway.server.control.set_faults()
    assert gateway.route_targets() == [db_01.attachment] * 2


def test_restore_succeeds_when_every_write_response_is_lost(
    db_01: Node, db_02: Node, gateway: Gateway
) -> None:
    db_01.restore()
    gateway.server.control.set_faults(Rule(operation=REPLACE, fault="drop-after"))
    db_02.restore()
    assert gateway.route_targets() == [db_02.attachment] * 2


@pytest.mark.parametrize(
    "rule",
    [
        throttle(REPLACE),
        throttle(SEARCH),
        internal_error(CREATE),
        Rule(operation=REPLACE, fault="hang"),
        Rule(operation=SEARCH, fault="hang"),
        unauthorized(SEARCH),
        Rule(fault="hang"),
    ],
    ids=rule_id,
)
def test_restore_is_inconclusive_on_persistent_fault(db_01: Node, gateway: Gateway, rule: Rule) -> None:
    gateway.server.control.set_faults(rule)
    for _ in range(2):
        unseen = rule.operation == SEARCH  # The writes are accepted, and only the read-back fails.
        with pytest.raises(WorksInPart if unseen else Unanswered, match="transit: restore: tgw-rtb-"):
            db_01.restore()
    gateway.server.control.set_faults()
    db_01.restore()


def test_restore_fails_and_names_missing_permission(db_01: Node, gateway: Gateway) -> None:
    gateway.server.control.set_faults(unauthorized(REPLACE))
    with pytest.raises(KitError, match="grant ec2:ReplaceTransitGatewayRoute to the node's role") as caught:
        db_01.restore()
    assert not isinstance(caught.value, Unanswered)
    assert gateway.operations().count(CREATE) == 0


def test_throttled_table_does_not_block_other_tables(db_01: Node, gateway: Gateway) -> None:
    first, second = gateway.tables
    gateway.server.control.set_faults(throttle(REPLACE, body=first))
    with pytest.raises(Unanswered) as caught:
        db_01.restore()
    assert second not in str(caught.value)
    gateway.server.control.set_faults()
    assert gateway.route_targets() == [None, db_01.attachment]


@pytest.mark.parametrize(
    "rule",
    [
        throttle(SEARCH),
        internal_error(SEARCH),
        unauthorized(SEARCH),
        Rule(operation=SEARCH, fault="hang"),
        Rule(operation=SEARCH, fault="drop-before"),
    ],
    ids=rule_id,
)
def test_unanswered_check_is_unknown_and_not_retried(db_01: Node, gateway: Gateway, rule: Rule) -> None:
    db_01.restore()
    gateway.server.clear_calls_and_faults()
    gateway.server.control.set_faults(rule)
    check = db_01.check()
    assert check.health is Health.UNKNOWN
    assert "SearchTransitGatewayRoutes: " in check.why
    assert len(gateway.operations()) == 2


def test_wrong_table_fails_check_even_if_other_is_unanswered(db_01: Node, gateway: Gateway) -> None:
    first, second = gateway.tables
    gateway.server.control.set_faults(throttle(SEARCH, body=first))
    check = db_01.check()
    assert (check.health, check.why) == (
        Health.FAILED,
        f"{second} has no static route to the destination",
    )


@pytest.mark.parametrize("before", ["static", "of another attachment"])
def test_throttled_restore_over_existing_blackhole_is_unanswered(
    db_01: Node, db_02: Node, gateway: Gateway, before: str
) -> None:
    """The blackhole predates the takeover, so it does not show that the takeover has failed."""
    db_02.restore()
    if before == "static":
        for table in gateway.tables:
            gateway.client.replace_transit_gateway_route(
                TransitGatewayRouteTableId=table, DestinationCidrBlock=DESTINATION, Blackhole=True
            )
    else:
        gateway.client.delete_transit_gateway_vpc_attachment(TransitGatewayAttachmentId=db_02.attachment)
    gateway.server.control.set_faults(throttle(REPLACE))
    with pytest.raises(Unanswered, match="RequestLimitExceeded"):
        db_01.restore()
    gateway.server.control.set_faults()
    db_01.restore()
    assert gateway.route_targets() == [db_01.attachment] * 2


def test_restore_tolerates_stale_read_of_replaced_blackhole(db_01: Node, gateway: Gateway) -> None:
    for table in gateway.tables:
        gateway.client.create_transit_gateway_route(
            TransitGatewayRouteTableId=table, DestinationCidrBlock=DESTINATION, Blackhole=True
        )
    assert db_01.check().health is Health.FAILED
    gateway.server.control.take_stale_snapshot()
    gateway.server.control.set_faults(Rule(operation=SEARCH, fault="stale", left=2))
    db_01.restore()
    assert gateway.route_targets() == [db_01.attachment] * 2


def test_deleted_attachment_fails_restore_despite_throttling(db_01: Node, gateway: Gateway) -> None:
    db_01.restore()
    gateway.client.delete_transit_gateway_vpc_attachment(TransitGatewayAttachmentId=db_01.attachment)
    gateway.server.control.set_faults(throttle(REPLACE))
    with pytest.raises(
        KitError, match=f"has a blackhole route: {db_01.attachment} no longer exists"
    ) as caught:
        db_01.restore()
    assert not isinstance(caught.value, Unanswered)


def kit_with_pending_route(node: Node, polls: int) -> TransitGatewayRouteKit:
    """Create a kit for one table, whose route to this node is pending for a given number of polls."""
    kit, left = node.kit(route_tables=node.gateway.tables[:1]), iter(range(polls))

    async def look(table: str) -> Route | None:
        assert table == node.gateway.tables[0]
        return Route((node.attachment,), "active" if next(left, None) is None else "pending")

    kit._fetch_route = look  # type: ignore[method-assign]
    return kit


def test_restore_waits_for_pending_route(db_01: Node) -> None:
    db_01.run_action(kit_with_pending_route(db_01, len(consistency.VERIFY_DELAYS_S) - 1).restore())


def test_long_pending_route_raises_not_shown_yet_and_later_passes_check(db_01: Node) -> None:
    kit = kit_with_pending_route(db_01, len(consistency.VERIFY_DELAYS_S) + 1)
    with pytest.raises(NotShownYet, match="has a route in state pending"):
        db_01.run_action(kit.restore())
    assert db_01.run_action(kit.quick_check()).health is Health.UNKNOWN
    assert db_01.run_action(kit.quick_check()).health is Health.OK


def test_rejected_change_is_unanswered_while_route_is_pending(db_01: Node, gateway: Gateway) -> None:
    refused = Rule(operation="ec2:*Route", fault="error", status=400, code="IncorrectState")
    gateway.server.control.set_faults(refused)
    with pytest.raises(Unanswered, match=r"still applying an earlier change.*IncorrectState"):
        db_01.run_action(kit_with_pending_route(db_01, polls=1).restore())
    with pytest.raises(KitError, match="IncorrectState") as caught:
        db_01.restore()  # With no pending route, the rejection is a failure.
    assert not isinstance(caught.value, Unanswered)


def test_next_restore_completes_cancelled_restore(db_01: Node, gateway: Gateway) -> None:
    async def cut_short() -> None:
        await asyncio.wait_for(db_01.kit().restore(), 0.1)

    gateway.server.control.set_faults(Rule(operation=REPLACE, fault="hang", left=1))
    with pytest.raises(TimeoutError):
        db_01.run_action(cut_short())
    db_01.restore()
    assert gateway.route_targets() == [db_01.attachment] * 2


def test_assumed_role_is_used_except_to_describe_local_node(db_01: Node, gateway: Gateway) -> None:
    role = f"arn:aws:iam::123456789012:role/network-{gateway.id}"
    assert list(db_01.validate(role_arn=role)) == []
    db_01.restore(role_arn=role)
    assert db_01.check(role_arn=role).health is Health.OK
    as_itself = {call.operation for call in gateway.server.control.journal() if call.key == KEY}
    assert as_itself == {"sts:AssumeRole", "ec2:DescribeInstances", "ec2:DescribeSubnets"}


def test_validate_reports_missing_permission(db_01: Node, gateway: Gateway) -> None:
    gateway.server.control.set_faults(unauthorized(SEARCH))
    (finding,) = db_01.validate()
    assert finding.remedy == "grant ec2:SearchTransitGatewayRoutes to the node's role"


def test_remove_is_unaffected_by_aws_faults(db_01: Node, gateway: Gateway) -> None:
    faults: tuple[Fault, ...] = ("error", "hang", "drop-before", "drop-after")
    for fault in faults:
        gateway.server.control.set_faults(Rule(fault=fault))
        for _ in range(2):
            db_01.remove()
    assert gateway.operations() == []


def test_actions_without_authority_send_nothing(db_01: Node, gateway: Gateway) -> None:
    for action in (Node.restore, Node.recover, Node.reassert):
        with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
            action(replace(db_01, authority=ExpiringAuthority(0)))
    assert gateway.operations() == []


def test_authority_is_checked_before_each_change(db_01: Node, gateway: Gateway) -> None:
    """The authority lasts for the replacement that finds no route, but not for the following creation."""
    with pytest.raises(Unanswered, match="CreateTransitGatewayRoute: NoAuthority"):
        replace(db_01, authority=ExpiringAuthority(CHECKS_PER_CALL)).restore(route_tables=gateway.tables[:1])
    assert gateway.operations() == [REPLACE]
    assert gateway.route_targets() == [None, None]


def test_reassert_overrides_delayed_write_of_former_owner(
    aws_server: AwsServer, agents: Callable[[int], Agent], gateway: Gateway
) -> None:
    """A change by db-01 is delayed in transit, and arrives after db-02 has taken over."""
    old = Node(agents(400), gateway, "db-01", ExpiringAuthority(CHECKS_PER_CALL))
    db_02 = Node(agents(2_000), gateway, "db-02")
    db_02.restore()
    aws_server.control.set_faults(Rule(operation=REPLACE, fault="late", left=1))
    try:
        with pytest.raises(Unanswered, match="NoAuthority"):
            old.restore(route_tables=gateway.tables[:1])
        db_02.restore()
        assert gateway.route_targets() == [db_02.attachment] * 2
    finally:
        aws_server.control.release_late()
    old.run_action(old.agent.wait_until_idle())
    wait_until(lambda: gateway.route_targets() == [old.attachment, db_02.attachment])
    aws_server.control.catch_up()
    assert db_02.check().health is Health.FAILED
    db_02.reassert()
    assert gateway.route_targets() == [db_02.attachment] * 2
    assert db_02.check().health is Health.OK


@pytest.mark.parametrize("operation", [REPLACE, CREATE])
def test_validate_reports_denied_change_and_changes_nothing(
    db_01: Node, gateway: Gateway, operation: str
) -> None:
    before = gateway.route_targets()
    gateway.server.control.set_faults(unauthorized(operation))
    (finding,) = db_01.validate()
    assert finding.access
    assert f"grant {operation}" in finding.remedy
    assert gateway.route_targets() == before
