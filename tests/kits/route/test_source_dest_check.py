"""Tests of `repair_source_dest_check`, which disables the ENI's source/dest check while the routes are
moved.
"""

from contextlib import closing

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.aws_server import AwsServer, Rule, World, throttle
from tests.kits.aws_harness import HANG_TIMEOUT_MS
from tests.kits.route.harness import Node, operations, targets

pytestmark = pytest.mark.slow

MODIFY, DESCRIBE_INTERFACES = "ec2:ModifyNetworkInterfaceAttribute", "ec2:DescribeNetworkInterfaces"
NOT_PERMITTED = Rule(operation=MODIFY, fault="error", status=403, code="UnauthorizedOperation")


def drops_packets(server: AwsServer, interface: str) -> bool:
    with closing(server.ec2()) as client:
        (eni,) = client.describe_network_interfaces(NetworkInterfaceIds=[interface])["NetworkInterfaces"]
    return eni["SourceDestCheck"]


def turn_on(server: AwsServer, interface: str) -> None:
    with closing(server.ec2()) as client:
        client.modify_network_interface_attribute(
            NetworkInterfaceId=interface, SourceDestCheck={"Value": True}
        )
    server.clear_calls_and_faults()


def test_repair_disables_source_dest_check_and_is_idempotent(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    turn_on(aws_server, db_02.interface)
    assert list(db_02.validate(repair_source_dest_check=True)) == []
    for _ in range(2):
        db_02.restore(repair_source_dest_check=True)
        assert not drops_packets(aws_server, db_02.interface)
        assert targets(aws_server, world) == [db_02.interface] * 2


def test_source_dest_check_is_untouched_by_default_and_by_reassert(
    db_02: Node, aws_server: AwsServer
) -> None:
    turn_on(aws_server, db_02.interface)
    db_02.restore()
    assert drops_packets(aws_server, db_02.interface)
    aws_server.clear_calls_and_faults()
    db_02.reassert(repair_source_dest_check=True)  # A former owner can undo only the routes.
    assert MODIFY not in operations(aws_server)


@pytest.mark.parametrize(
    "rule",
    [
        throttle(MODIFY, left=2),
        Rule(operation=MODIFY, fault="drop-after"),
        Rule(operation=MODIFY, fault="hang", left=1),
    ],
)
def test_repair_succeeds_despite_transient_fault(db_02: Node, aws_server: AwsServer, rule: Rule) -> None:
    turn_on(aws_server, db_02.interface)
    aws_server.control.set_faults(rule)
    db_02.restore(repair_source_dest_check=True)
    aws_server.control.set_faults()
    assert not drops_packets(aws_server, db_02.interface)


def test_denied_repair_is_reported_and_routes_still_move(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    turn_on(aws_server, db_02.interface)
    aws_server.control.set_faults(NOT_PERMITTED)
    with pytest.raises(KitError, match="ec2:ModifyNetworkInterfaceAttribute") as caught:
        db_02.restore(repair_source_dest_check=True)
    assert not isinstance(caught.value, Unanswered)
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_denied_repair_is_ignored_when_check_is_already_disabled(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(NOT_PERMITTED)
    db_02.restore(repair_source_dest_check=True)


@pytest.mark.parametrize("read_timeout_ms", [HANG_TIMEOUT_MS])
def test_hung_repair_does_not_delay_routes(db_02: Node, aws_server: AwsServer, world: World) -> None:
    turn_on(aws_server, db_02.interface)
    aws_server.control.set_faults(Rule(operation=MODIFY, fault="hang"))
    with pytest.raises(Unanswered, match="ModifyNetworkInterfaceAttribute"):
        db_02.restore(repair_source_dest_check=True)
    assert targets(aws_server, world) == [db_02.interface] * 2
    called = operations(aws_server)
    assert called.index("ec2:DescribeRouteTables") < called.index(
        DESCRIBE_INTERFACES
    )  # The routes finished first.


def test_error_includes_both_repair_and_route_failures(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    turn_on(aws_server, db_02.interface)
    aws_server.control.set_faults(NOT_PERMITTED, throttle("ec2:ReplaceRoute", body=world.route_tables[0]))
    with pytest.raises(KitError) as caught:
        db_02.restore(repair_source_dest_check=True)
    assert not isinstance(caught.value, Unanswered)
    assert f"{world.route_tables[0]}: ReplaceRoute: RequestLimitExceeded" in str(caught.value)
    assert "ec2:ModifyNetworkInterfaceAttribute" in str(caught.value)


@pytest.mark.usefixtures("at_once")
def test_quick_check_reads_only_routes_by_default(db_01: Node, aws_server: AwsServer) -> None:
    assert db_01.check().health is Health.OK
    assert operations(aws_server) == ["ec2:DescribeRouteTables"]


def test_owner_repairs_source_dest_check_that_was_enabled_later(db_01: Node, aws_server: AwsServer) -> None:
    kit = db_01.kit(repair_source_dest_check=True)
    turn_on(aws_server, db_01.interface)
    assert db_01.run_action(kit.quick_check()).say_again
    db_01.run_action(kit.reassert())
    assert not drops_packets(aws_server, db_01.interface)
    assert db_01.run_action(kit.quick_check()).health is Health.OK
