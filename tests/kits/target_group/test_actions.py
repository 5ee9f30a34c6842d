"""Tests of the `target-group` kit when AWS is healthy."""

from contextlib import closing
from ipaddress import ip_address
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault
from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.target_group import TargetGroupKit, TargetGroupParameters
from tests.aws_server import AwsServer, World
from tests.aws_server.world import IMAGE
from tests.kits.target_group.harness import PORT, Node, register, registered
from tests.kits.target_group.operations import DEREGISTER, DESCRIBE, NO_GROUP, REGISTER, operations

pytestmark = pytest.mark.slow


def test_restore_registers_node_and_is_idempotent(db_01: Node, aws_server: AwsServer) -> None:
    assert db_01.check().health is Health.FAILED
    for _ in range(2):
        db_01.restore()
        assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2
        assert db_01.check().health is Health.OK


def test_takeover_leaves_only_new_owner_registered(db_01: Node, db_02: Node, aws_server: AwsServer) -> None:
    db_01.restore()
    db_02.restore()
    assert registered(aws_server, db_01.groups) == [[db_02.instance]] * 2
    assert db_02.check().health is Health.OK
    assert db_01.check().health is Health.FAILED


def test_foreign_target_stays_registered(
    db_01: Node, db_02: Node, aws_server: AwsServer, world: World
) -> None:
    with closing(aws_server.ec2()) as client:
        foreign = client.run_instances(ImageId=IMAGE, MinCount=1, MaxCount=1)["Instances"][0]["InstanceId"]
    register(aws_server, db_01.groups[0], foreign)
    db_01.restore()
    db_02.restore()
    db_02.remove()
    assert registered(aws_server, db_01.groups) == [[foreign], []]


def test_remove_deregisters_only_local_node_and_is_idempotent(
    db_01: Node, db_02: Node, aws_server: AwsServer
) -> None:
    db_01.restore()
    for _ in range(2):
        db_01.remove()
        assert registered(aws_server, db_01.groups) == [[], []]
    db_02.restore()
    db_01.remove()  # A late remove must not deregister the new owner.
    assert registered(aws_server, db_01.groups) == [[db_02.instance]] * 2
    assert db_01.lines == []


def test_remove_makes_no_calls_when_deregistration_is_disabled(db_01: Node, aws_server: AwsServer) -> None:
    db_01.restore()
    aws_server.clear_calls_and_faults()
    db_01.remove(deregister_on_remove=False)
    assert operations(aws_server) == []
    assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2


def test_recover_reverts_external_changes_and_keeps_own_target(
    db_01: Node, db_02: Node, aws_server: AwsServer
) -> None:
    db_01.restore()
    register(aws_server, db_01.groups[0], db_02.instance)
    with closing(aws_server.elbv2()) as client:
        client.deregister_targets(TargetGroupArn=db_01.groups[1], Targets=[{"Id": db_01.instance}])
    check = db_01.check()
    assert check.health is Health.FAILED
    assert check.why == (
        f"web: {db_02.instance} is registered in the target group, but only {db_01.instance} should "
        f"be; api: {db_01.instance} is not registered"
    )
    for _ in range(2):
        db_01.recover()
        assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2


@pytest.mark.usefixtures("at_once")
def test_the_node_is_registered_before_others_are_deregistered(db_01: Node, aws_server: AwsServer) -> None:
    for action in (db_01.restore, db_01.reassert):  # Reassert also writes first.
        aws_server.clear_calls_and_faults()
        action(target_groups=db_01.groups[:1])
        assert operations(aws_server) == [REGISTER, DEREGISTER, DESCRIBE]
    assert TargetGroupKit.reasserts


def test_check_makes_one_call_per_group(db_01: Node, aws_server: AwsServer) -> None:
    db_01.restore()
    aws_server.clear_calls_and_faults()
    assert db_01.check().health is Health.OK
    assert operations(aws_server) == [DESCRIBE] * 2
    assert TargetGroupKit.default_check_interval_ms == 30_000


def test_restore_names_failing_group_and_updates_others(db_01: Node, aws_server: AwsServer) -> None:
    groups = (NO_GROUP, *db_01.groups)
    with pytest.raises(
        KitError, match="targets: restore: none: RegisterTargets: TargetGroupNotFound"
    ) as caught:
        db_01.restore(target_groups=groups)
    assert not isinstance(caught.value, Unanswered)
    assert "web" not in caught.value.reason
    assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2
    check = db_01.check(target_groups=groups)
    assert check.health is Health.FAILED
    assert check.why.startswith("none: DescribeTargetHealth: TargetGroupNotFound")
    assert check.everywhere


def test_restore_registers_ip_address_target(db_01: Node, aws_server: AwsServer) -> None:
    """The kit treats the loopback address as this node's target, because the test host has that address."""
    addresses = (ip_address("192.0.2.7"), ip_address("127.0.0.1"))
    register(aws_server, db_01.groups[0], "192.0.2.7")
    for _ in range(2):
        db_01.restore(instances=(), addresses=addresses)
        assert registered(aws_server, db_01.groups) == [["127.0.0.1"]] * 2
        assert db_01.check(instances=(), addresses=addresses).health is Health.OK


@pytest.mark.parametrize(
    "changes",
    [
        {"instances": ("i-0123456789abcdef0",)},
        {"instances": (), "addresses": (ip_address("192.0.2.7"),)},
        {"instances": (), "addresses": (ip_address("127.0.0.1"), ip_address("::1"))},
    ],
    ids=["instances", "addresses", "two of them"],
)
def test_missing_or_ambiguous_local_target_fails_without_calls(
    db_01: Node, aws_server: AwsServer, changes: dict[str, Any]
) -> None:
    with pytest.raises(KitError, match=r"is not listed in instances|must have exactly one of the addresses"):
        db_01.restore(**changes)
    assert db_01.check(**changes).health is Health.FAILED
    (finding,) = db_01.validate(**changes)
    assert finding.remedy == "list an instance ID or an address for every node"
    db_01.remove(**changes)
    assert operations(aws_server) == []


def test_metadata_outage_is_inconclusive_and_makes_no_calls(db_01: Node, aws_server: AwsServer) -> None:
    db_01.aws.machine = AwsError(
        AwsFault.NETWORK, "instance metadata", "URLError", text="away", step="enable IMDSv2"
    )
    with pytest.raises(Unanswered, match="cannot determine this node's instance ID"):
        db_01.restore()
    assert db_01.check().health is Health.UNKNOWN
    assert db_01.validate()[0].remedy == "enable IMDSv2"
    db_01.remove()
    assert len(db_01.lines) == 1
    assert operations(aws_server) == []


def test_declared_permissions_match_calls_made(db_01: Node, aws_server: AwsServer) -> None:
    db_01.validate()
    db_01.restore()
    db_01.check()
    db_01.reassert()
    db_01.recover()
    db_01.remove()
    permissions = TargetGroupKit.permissions(db_01.kit().parameters)
    assert set(operations(aws_server)) == {action for each in permissions for action in each.actions}
    changes = [each for each in permissions if each.resources != ("*",)]
    assert [(each.actions, each.resources) for each in changes] == [((DEREGISTER, REGISTER), db_01.groups)]


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"instances": ()}, "instances: missing"),
        ({"addresses": (ip_address("10.0.3.4"),)}, "addresses: cannot be combined with instances"),
        ({"target_groups": (NO_GROUP, NO_GROUP)}, "target_groups: arn:.* is listed twice"),
        ({"instances": ("i-0123456789abcdef0",) * 2}, "instances: i-0123456789abcdef0 is listed twice"),
        (
            {"instances": (), "addresses": (ip_address("10.0.3.4"),) * 2},
            r"addresses: 10\.0\.3\.4 is listed twice",
        ),
    ],
)
def test_missing_or_duplicate_parameters_are_rejected(changes: dict[str, Any], complaint: str) -> None:
    usual: dict[str, Any] = {
        "target_groups": (NO_GROUP,),
        "port": PORT,
        "instances": ("i-0123456789abcdef0",),
    }
    with pytest.raises(BadParameter, match=complaint):
        TargetGroupParameters(**(usual | changes))
