"""Tests of the outcome of each `target-group` kit action under each AWS fault."""

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered, WorksInPart
from recovery_kits.target_group import kit
from tests.aws_server import AwsServer, Rule
from tests.kits.fault_rules import rule_id
from tests.kits.target_group.harness import Node, registered
from tests.kits.target_group.operations import DEREGISTER, DESCRIBE, REGISTER


def throttled(operation: str, left: int | None = None) -> Rule:
    return Rule(operation=operation, fault="error", status=400, code="Throttling", left=left)


def denied(operation: str) -> Rule:
    return Rule(operation=operation, fault="error", status=403, code="AccessDenied")


def internal_failure(operation: str, left: int | None = None) -> Rule:
    return Rule(operation=operation, fault="error", status=500, code="InternalFailure", left=left)


@pytest.mark.parametrize(
    "rule",
    [
        throttled(REGISTER, left=2),
        throttled(DEREGISTER, left=2),
        throttled(DESCRIBE, left=2),
        internal_failure(REGISTER, left=1),
        Rule(operation=REGISTER, fault="drop-before", left=2),
        Rule(operation=REGISTER, fault="drop-after"),  # The change is applied, but the response is lost.
        Rule(operation=DEREGISTER, fault="drop-after"),
        Rule(operation="*Targets", fault="drop-after"),
        Rule(operation=REGISTER, fault="hang", left=1),
    ],
    ids=rule_id,
)
def test_restore_succeeds_despite_transient_fault(
    db_01: Node, db_02: Node, aws_server: AwsServer, rule: Rule
) -> None:
    db_01.restore()
    aws_server.control.set_faults(rule)
    db_02.restore()
    aws_server.control.set_faults()
    assert registered(aws_server, db_02.groups) == [[db_02.instance]] * 2


@pytest.mark.parametrize(
    "rule",
    [
        throttled(REGISTER),
        throttled(DEREGISTER),
        throttled(DESCRIBE),
        internal_failure(REGISTER),
        internal_failure(DESCRIBE),
        Rule(operation=REGISTER, fault="drop-before"),
        Rule(operation=DEREGISTER, fault="drop-before"),
        denied(DESCRIBE),
        Rule(fault="hang"),
    ],
    ids=rule_id,
)
def test_restore_is_inconclusive_on_persistent_fault(
    db_01: Node, db_02: Node, aws_server: AwsServer, rule: Rule
) -> None:
    db_01.restore()
    aws_server.control.set_faults(rule)
    unseen = rule.operation == DESCRIBE  # The writes are accepted, and only the read-back fails.
    with pytest.raises(WorksInPart if unseen else Unanswered, match=r"targets: restore: web: .*; api: "):
        db_02.restore()
    aws_server.control.set_faults()
    db_02.restore()
    assert registered(aws_server, db_02.groups) == [[db_02.instance]] * 2


@pytest.mark.parametrize("operation", [REGISTER, DEREGISTER])
def test_restore_fails_and_names_the_missing_permission(
    db_01: Node, db_02: Node, aws_server: AwsServer, operation: str
) -> None:
    db_01.restore()
    aws_server.control.set_faults(denied(operation))
    with pytest.raises(KitError, match=f"grant {operation} to the node's role") as caught:
        db_02.restore()
    assert not isinstance(caught.value, Unanswered)


def test_failed_registration_does_not_deregister_other_nodes(
    db_01: Node, db_02: Node, aws_server: AwsServer
) -> None:
    db_01.restore()
    aws_server.control.set_faults(denied(REGISTER))
    with pytest.raises(KitError):
        db_02.restore()
    assert registered(aws_server, db_01.groups) == [[db_01.instance]] * 2


def test_throttled_group_does_not_block_other_groups(db_01: Node, aws_server: AwsServer) -> None:
    rule = throttled(REGISTER)
    rule.body = "targetgroup%2Fweb"
    aws_server.control.set_faults(rule)
    with pytest.raises(Unanswered, match="targets: restore: web: RegisterTargets: Throttling") as caught:
        db_01.restore()
    assert "api" not in caught.value.reason
    assert registered(aws_server, db_01.groups) == [[], [db_01.instance]]


@pytest.mark.parametrize(
    "rule",
    [
        throttled(DESCRIBE),
        internal_failure(DESCRIBE),
        denied(DESCRIBE),
        Rule(operation=DESCRIBE, fault="error", status=400, code="ExpiredToken"),
        Rule(operation=DESCRIBE, fault="hang"),
        Rule(operation=DESCRIBE, fault="drop-before"),
    ],
    ids=rule_id,
)
def test_unanswered_check_is_unknown_and_not_retried(db_01: Node, aws_server: AwsServer, rule: Rule) -> None:
    aws_server.control.set_faults(rule)
    check = db_01.check()
    assert check.health is Health.UNKNOWN
    assert check.why.startswith("web: DescribeTargetHealth: ")
    assert len(aws_server.control.journal()) == len(db_01.groups)


@pytest.mark.parametrize(
    "rule",
    [
        throttled("*"),
        internal_failure("*"),
        denied("*"),
        Rule(fault="hang"),
        Rule(fault="drop-before"),
        Rule(fault="drop-after"),
    ],
    ids=rule_id,
)
def test_remove_succeeds_and_logs_any_aws_fault(db_01: Node, aws_server: AwsServer, rule: Rule) -> None:
    aws_server.control.set_faults(rule)
    db_01.remove()
    assert db_01.lines
    assert all(
        line.startswith(
            "cannot deregister this node from the target group, so it may stay "
            "registered until another node takes over: "
        )
        for line in db_01.lines
    )
    assert len(aws_server.control.journal(DEREGISTER)) == len(db_01.groups)  # One attempt per group.


def test_remove_returns_after_own_timeout_when_aws_hangs(
    db_01: Node, aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kit, "REMOVE_TIMEOUT_S", 0.05)  # Much shorter than the AWS read timeout.
    aws_server.control.set_faults(Rule(fault="hang"))
    db_01.remove()
    assert db_01.lines == [
        (
            "cannot deregister this node from the target group, so it may stay registered "
            "until another node takes over: no response within 0.05 s"
        )
    ]
