"""Tests of the outcome of each `route` kit action under each AWS fault.

A check that gets a response is OK or FAILED. An unanswered check is UNKNOWN, which raises an alarm but causes
no failover.
"""

from contextlib import closing
from ipaddress import ip_network

import pytest

from agent.core.enums import Health
from recovery_kits.aws import consistency
from recovery_kits.contract import Check, KitError, NotShownYet, Unanswered
from tests.aws_server import ApiBehavior, AwsServer, Rule, World, throttle
from tests.kits.fault_rules import expired, internal_error, rule_id, unauthorized
from tests.kits.route.harness import Node, targets

REPLACE, DESCRIBE = "ec2:ReplaceRoute", "ec2:DescribeRouteTables"


@pytest.mark.parametrize(
    "rule",
    [
        throttle(REPLACE, left=2),
        throttle(DESCRIBE, left=2),
        Rule(operation=REPLACE, fault="drop-before", left=2),
        Rule(operation=REPLACE, fault="drop-after"),  # The change is applied, but the response is lost.
        Rule(operation=REPLACE, fault="hang", left=1),
        Rule(operation=DESCRIBE, fault="drop-before", left=1),
        Rule(operation=REPLACE, fault="error", status=500, code="InternalError", left=1),
    ],
    ids=rule_id,
)
def test_restore_succeeds_despite_transient_fault(
    db_02: Node, aws_server: AwsServer, world: World, rule: Rule
) -> None:
    aws_server.control.set_faults(rule)
    db_02.restore()
    aws_server.control.set_faults()
    assert targets(aws_server, world) == [db_02.interface] * 2


@pytest.mark.parametrize(
    "rule",
    [
        throttle(REPLACE),
        internal_error(REPLACE),
        Rule(operation=REPLACE, fault="drop-before"),
        Rule(operation=REPLACE, fault="hang"),
        Rule(fault="hang"),
    ],
    ids=rule_id,
)
def test_restore_raises_unanswered_on_persistent_fault(
    db_02: Node, aws_server: AwsServer, rule: Rule
) -> None:
    aws_server.control.set_faults(rule)
    for _ in range(2):
        with pytest.raises(Unanswered, match="route-vip: restore: rtb-"):
            db_02.restore()
    aws_server.control.set_faults()
    db_02.restore()


@pytest.mark.parametrize(
    "rule",
    [
        throttle(DESCRIBE),
        internal_error(DESCRIBE),
        Rule(operation=DESCRIBE, fault="hang"),
        unauthorized(DESCRIBE),
    ],
    ids=rule_id,
)
def test_accepted_routes_raise_not_shown_yet_when_read_back_fails(
    db_02: Node, aws_server: AwsServer, world: World, rule: Rule
) -> None:
    aws_server.control.set_faults(rule)
    with pytest.raises(NotShownYet, match="route-vip: restore: AWS accepted the change"):
        db_02.restore()
    aws_server.control.set_faults()
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_stale_read_is_unknown_until_propagation_window_ends(
    db_02: Node, aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = db_02.kit()
    aws_server.control.set_behavior(ApiBehavior(old_for_s=3_600))
    with pytest.raises(NotShownYet, match="points at"):
        db_02.run_action(kit.restore())
    check = db_02.run_action(kit.quick_check())
    assert (check.health, check.say_again) == (Health.UNKNOWN, True)
    assert "its API still reports" in check.why
    monkeypatch.setattr(consistency, "CONSISTENCY_WINDOW_S", 0.0)
    with pytest.raises(NotShownYet):
        db_02.run_action(kit.reassert())
    assert db_02.run_action(kit.quick_check()).health is Health.FAILED  # The propagation window has passed.


@pytest.mark.parametrize(
    ("rule", "says"),
    [
        (unauthorized(REPLACE), "grant ec2:ReplaceRoute to the node's role"),
        (expired(REPLACE), "instance profile"),
    ],
    ids=rule_id,
)
def test_restore_fails_with_remedy_on_denied_or_expired_request(
    db_02: Node, aws_server: AwsServer, world: World, rule: Rule, says: str
) -> None:
    aws_server.control.set_faults(rule)
    for _ in range(2):
        with pytest.raises(KitError, match=says) as caught:
            db_02.restore()
        assert not isinstance(caught.value, Unanswered)
        assert all(table in str(caught.value) for table in world.route_tables)


def test_denied_table_fails_restore_and_throttled_table_is_also_named(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    first, second = world.route_tables
    refused = unauthorized(REPLACE)
    refused.body = first
    aws_server.control.set_faults(refused, throttle(REPLACE, body=second), throttle(DESCRIBE))
    with pytest.raises(KitError) as caught:
        db_02.restore()
    assert not isinstance(caught.value, Unanswered)
    assert f"{first}: ReplaceRoute: UnauthorizedOperation" in str(caught.value)
    assert f"{second}: ReplaceRoute: RequestLimitExceeded" in str(caught.value)


def test_throttled_table_does_not_block_other_tables(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    aws_server.control.set_faults(throttle(REPLACE, body=world.route_tables[0]))
    with pytest.raises(Unanswered) as caught:
        db_02.restore()
    assert world.route_tables[1] not in str(caught.value)
    assert targets(aws_server, world)[1] == db_02.interface


@pytest.mark.parametrize(
    "rule",
    [
        throttle(REPLACE),
        internal_error(REPLACE),
        Rule(operation=REPLACE, fault="drop-before"),
        Rule(operation=REPLACE, fault="hang"),
    ],
    ids=rule_id,
)
def test_failing_table_is_named_on_each_attempt_until_api_recovers(
    db_02: Node, aws_server: AwsServer, world: World, rule: Rule
) -> None:
    """The core keeps retrying an unanswered restore, starting at an interval of `INITIAL_RETRY_MS`."""
    failing, working = world.route_tables
    rule.body = failing
    aws_server.control.set_faults(rule)
    for _ in range(2):
        with pytest.raises(Unanswered, match=f"restore: {failing}: ReplaceRoute: ") as caught:
            db_02.restore()
        assert working not in str(caught.value)
        assert targets(aws_server, world)[1] == db_02.interface
    aws_server.control.set_faults()
    db_02.restore()
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_restore_accepts_route_created_by_call_with_lost_response(
    db_02: Node, aws_server: AwsServer, world: World
) -> None:
    """The first attempt creates the route but loses its response, so the retry gets RouteAlreadyExists."""
    aws_server.control.set_faults(Rule(operation="ec2:CreateRoute", fault="drop-after", left=2))
    db_02.restore(destination=ip_network("10.3.0.0/24"))
    assert targets(aws_server, world, "10.3.0.0/24") == [db_02.interface] * 2


def test_throttled_call_is_attempted_three_times(db_02: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(throttle(REPLACE))
    with pytest.raises(Unanswered):
        db_02.restore()
    assert len(aws_server.control.journal(REPLACE)) == 2 * 3


@pytest.mark.parametrize(
    "rule",
    [
        throttle(DESCRIBE),
        internal_error(DESCRIBE),
        unauthorized(DESCRIBE),
        expired(DESCRIBE),
        Rule(operation=DESCRIBE, fault="hang"),
        Rule(operation=DESCRIBE, fault="drop-before"),
        Rule(operation=DESCRIBE, fault="drop-after"),
    ],
    ids=rule_id,
)
def test_unanswered_check_is_unknown_and_not_retried(db_01: Node, aws_server: AwsServer, rule: Rule) -> None:
    aws_server.control.set_faults(rule)
    for calls in (1, 2):
        check = db_01.check()
        assert check.health is Health.UNKNOWN
        assert check.why.startswith("DescribeRouteTables: ")
        assert len(aws_server.control.journal()) == calls


def test_an_unauthorized_check_names_the_missing_action(db_01: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(unauthorized(DESCRIBE))
    assert "grant ec2:DescribeRouteTables to the node's role" in db_01.check().why
    (finding,) = db_01.validate()
    assert finding.remedy == "grant ec2:DescribeRouteTables to the node's role"


@pytest.mark.parametrize("fault", ["error", "hang", "drop-before", "drop-after"])
def test_remove_is_unaffected_by_aws_faults(db_01: Node, aws_server: AwsServer, fault: str) -> None:
    aws_server.control.set_faults(Rule(fault=fault))  # type: ignore[arg-type]
    for _ in range(2):
        db_01.remove()
    assert aws_server.control.journal() == []


def test_next_restore_completes_cancelled_restore(db_02: Node, aws_server: AwsServer, world: World) -> None:
    aws_server.control.set_faults(Rule(operation=REPLACE, body=world.route_tables[0], fault="hang", left=1))
    with pytest.raises(TimeoutError):
        db_02.restore_with_timeout(timeout_s=0.1)
    db_02.restore()
    assert targets(aws_server, world) == [db_02.interface] * 2


def test_route_that_is_pointed_back_after_aws_has_shown_it_blames_another_writer(
    db_01: Node, db_02: Node
) -> None:
    kit = db_02.kit()
    db_02.run_action(kit.restore())
    db_01.run_action(db_01.kit().restore())
    check = db_02.run_action(kit.quick_check())
    assert check == Check.not_shown(check.why)
    assert check.why.startswith("another writer, such as Terraform,")


def test_newly_tagged_table_is_no_failure_until_it_stays_without_the_route(
    db_02: Node, aws_server: AwsServer, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consistency, "CONSISTENCY_WINDOW_S", 0.0)
    aws_server.control.set_behavior(ApiBehavior())
    kit, tags = db_02.kit(route_tables_by="tag:cluster=shop"), [{"Key": "cluster", "Value": "shop"}]
    with closing(aws_server.ec2()) as ec2:
        ec2.create_tags(Resources=world.route_tables, Tags=tags)
        db_02.run_action(kit.restore())
        table = ec2.create_route_table(VpcId=world.vpc_id)["RouteTable"]["RouteTableId"]
        ec2.create_tags(Resources=[table], Tags=tags)
    first, second = (db_02.run_action(kit.quick_check()) for _ in range(2))
    assert (first, second) == (Check.not_shown(first.why), Check.drifted(second.why))
    db_02.run_action(kit.reassert())
    assert db_02.run_action(kit.quick_check()) == Check.ok()
