"""Tests of the outcome of each `route53` kit action under each Route 53 fault."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.aws_server import Rule
from tests.aws_server.fixtures import KEY
from tests.kits.aws_harness import Agent
from tests.kits.route53.harness import NAME, OWNER, Node, Zone, owner

LIST, CHANGE, GET_CHANGE = "ListResourceRecordSets", "ChangeResourceRecordSets", "GetChange"
THROTTLED = {"fault": "error", "status": 400, "code": "Throttling"}
BROKEN = {"fault": "error", "status": 500, "code": "InternalError"}
BUSY = {"fault": "error", "status": 400, "code": "PriorRequestNotComplete"}
DENIED = {"fault": "error", "status": 403, "code": "AccessDenied"}
EXPIRED = {"fault": "error", "status": 403, "code": "ExpiredToken"}
SILENT, LOST, CUT = {"fault": "hang"}, {"fault": "drop-after"}, {"fault": "drop-before"}


def inject_fault(zone: Zone, operation: str, fault: Mapping[str, object], left: int | None = None) -> None:
    rule = Rule(operation=zone.rule_for(operation), left=left, **fault)  # type: ignore[arg-type]
    zone.server.control.set_faults(rule)


@pytest.mark.parametrize(
    ("operation", "fault", "left"),
    [
        (LIST, THROTTLED, 2),
        (LIST, CUT, 2),
        (CHANGE, THROTTLED, 2),
        (CHANGE, BUSY, 2),
        (CHANGE, BROKEN, 1),
        (CHANGE, CUT, 2),
        (CHANGE, LOST, 1),
        (CHANGE, SILENT, 1),
        (CHANGE, LOST, None),  # The change is applied, but every response is lost.
        (GET_CHANGE, THROTTLED, 3),
        (GET_CHANGE, SILENT, 1),
    ],
)
def test_restore_succeeds_despite_transient_fault(
    db_01: Node, db_02: Node, zone: Zone, operation: str, fault: dict[str, object], left: int | None
) -> None:
    db_01.restore()
    inject_fault(zone, operation, fault, left)
    db_02.restore()
    zone.server.control.set_faults()
    assert zone.record() == ["10.0.6.4"]
    assert db_02.check().health is Health.OK


@pytest.mark.parametrize(
    ("operation", "fault"),
    [
        (LIST, THROTTLED),
        (LIST, SILENT),
        (LIST, BROKEN),
        (CHANGE, THROTTLED),
        (CHANGE, BUSY),
        (CHANGE, BROKEN),
        (CHANGE, CUT),
        (CHANGE, SILENT),
        ("*", SILENT),
    ],
)
def test_restore_raises_unanswered_on_persistent_fault(
    db_01: Node, zone: Zone, hasty: Agent, operation: str, fault: dict[str, object]
) -> None:
    inject_fault(zone, operation, fault)
    for _ in range(2):
        with pytest.raises(Unanswered, match="dns: restore: "):
            replace(db_01, agent=hasty).restore()
    zone.server.control.set_faults()
    db_01.restore()
    assert zone.record() == ["10.0.3.4"]


@pytest.mark.parametrize(
    ("operation", "fault", "says"),
    [
        (CHANGE, DENIED, "grant route53:ChangeResourceRecordSets to the node's role"),
        (LIST, DENIED, "grant route53:ListResourceRecordSets to the node's role"),
        (CHANGE, EXPIRED, "instance profile"),
    ],
)
def test_restore_fails_with_remedy_on_denied_or_expired_request(
    db_01: Node, zone: Zone, operation: str, fault: dict[str, object], says: str
) -> None:
    inject_fault(zone, operation, fault)
    for _ in range(2):
        with pytest.raises(KitError, match=says) as caught:
            db_01.restore()
        assert not isinstance(caught.value, Unanswered)
    zone.server.control.set_faults()
    assert zone.record() is None


def test_change_with_lost_response_is_repeated_to_track_sync(db_01: Node, zone: Zone) -> None:
    inject_fault(zone, CHANGE, LOST, left=1)
    assert db_01.restored().details() == {"in_sync": True}
    assert zone.record(OWNER, "TXT") == [owner("db-01", 2)]


def test_throttled_change_is_attempted_three_times(db_01: Node, zone: Zone) -> None:
    inject_fault(zone, CHANGE, THROTTLED)
    with pytest.raises(Unanswered):
        db_01.restore()
    assert zone.operations().count(CHANGE) == 3


def test_restore_reports_reason_for_rejected_change(db_01: Node, zone: Zone) -> None:
    zone.put("db-09.example.net", kind="CNAME")
    with pytest.raises(KitError, match="conflicts with a CNAME") as caught:
        db_01.restore()
    assert not isinstance(caught.value, Unanswered)
    assert zone.operations().count(CHANGE) == 3


@pytest.mark.parametrize("fault", [THROTTLED, DENIED, SILENT])
def test_restore_succeeds_when_sync_status_is_unavailable(
    db_01: Node, zone: Zone, fault: dict[str, object]
) -> None:
    """An accepted change cannot be withdrawn, and failing over would not make it propagate faster."""
    inject_fault(zone, GET_CHANGE, fault)
    assert db_01.restored(in_sync_within_ms=100).details() == {"in_sync": False}
    (line,) = db_01.lines
    assert "Route 53 accepted" in line
    assert zone.record() == ["10.0.3.4"]


def test_zero_sync_timeout_skips_waiting_for_sync(db_01: Node, zone: Zone) -> None:
    assert db_01.restored(in_sync_within_ms=0).details() == {"in_sync": None}
    assert zone.operations() == [LIST, CHANGE, LIST]


@pytest.mark.parametrize("fault", [THROTTLED, BROKEN, DENIED, EXPIRED, SILENT, CUT, LOST])
def test_unanswered_check_is_unknown_and_not_retried(
    db_01: Node, zone: Zone, fault: dict[str, object]
) -> None:
    db_01.restore()
    zone.server.clear_calls_and_faults()
    inject_fault(zone, LIST, fault)
    for calls in (1, 2):
        check = db_01.check()
        assert check.health is Health.UNKNOWN
        assert check.why.startswith("ListResourceRecordSets: ")
        assert len(zone.operations()) == calls


def test_missing_hosted_zone_fails_check_and_restore(db_01: Node) -> None:
    check = db_01.check(hosted_zone_id="Z0")
    assert (check.health, check.everywhere) == (Health.FAILED, True)
    with pytest.raises(KitError, match="NoSuchHostedZone") as caught:
        db_01.restore(hosted_zone_id="Z0")
    assert not isinstance(caught.value, Unanswered)


def test_remove_is_unaffected_by_aws_faults(db_01: Node, zone: Zone) -> None:
    for fault in (THROTTLED, SILENT, CUT, LOST):
        inject_fault(zone, "*", fault)
        for _ in range(2):
            db_01.remove()
    assert zone.operations() == []


def test_next_restore_completes_cancelled_restore(db_01: Node, zone: Zone) -> None:
    async def cut_short() -> None:
        await asyncio.wait_for(db_01.kit().restore(), 0.1)

    for operation in (LIST, CHANGE, GET_CHANGE):
        inject_fault(zone, operation, SILENT, left=1)
        with pytest.raises(TimeoutError):
            db_01.run_action(cut_short())
        db_01.restore()
        assert db_01.check().health is Health.OK


def test_assumed_role_is_used_for_all_calls(db_01: Node, zone: Zone) -> None:
    role = f"arn:aws:iam::123456789012:role/{zone.id}"
    assert list(db_01.validate(role_arn=role)) == []
    db_01.restore(role_arn=role)
    assert db_01.check(role_arn=role).health is Health.OK
    as_itself = {call.operation for call in zone.server.control.journal() if call.key == KEY}
    assert as_itself == {"sts:AssumeRole"}


def test_validate_accepts_healthy_setup(db_01: Node, db_02: Node) -> None:
    assert list(db_01.validate()) == []
    db_01.restore()
    for node in (db_01, db_02):
        assert list(node.validate()) == []


def test_validate_reports_each_problem_that_would_fail_restore(db_01: Node, zone: Zone) -> None:
    zone.put("10.0.9.9")
    (finding,) = db_01.validate()
    assert finding.problem == (
        f"cannot write the A record {NAME}: the DNS record already exists (10.0.9.9) and no cluster owns it"
    )
    assert finding.remedy == "set adopt = true to take over the existing DNS record, or delete the record"
    assert list(db_01.validate(adopt=True)) == []
    (finding,) = db_01.validate(record_type="CNAME", value="db-01.example.net")
    assert "already has other records (A)" in finding.problem
    (finding,) = db_01.validate(name="groupware.example.net")
    assert "is not in the hosted zone" in finding.problem
    (finding,) = db_01.validate(record_type="AAAA")
    assert finding.remedy == "set `value` for db-01"
    problems = [
        each.problem
        for each in db_01.validate(name="example.com", record_type="CNAME", value="a.example.net")
    ]
    assert problems[0] == "example.com is the zone apex and cannot be a CNAME"
    (finding,) = db_01.validate(hosted_zone_id="Z0")
    assert finding.remedy.startswith("correct hosted_zone_id")


def test_validate_reports_missing_permission(db_01: Node, zone: Zone) -> None:
    inject_fault(zone, LIST, DENIED)
    (finding,) = db_01.validate()
    assert finding.remedy == "grant route53:ListResourceRecordSets to the node's role"


def test_declared_permissions_match_calls_made(db_01: Node, zone: Zone) -> None:
    kit = db_01.restored()
    db_01.check()
    db_01.recover()
    db_01.validate()
    allowed = {action for each in kit.permissions(kit.parameters) for action in each.actions}
    assert {f"route53:{operation}" for operation in zone.operations()} == allowed


def test_permissions_are_scoped_to_record_and_owner_record(db_01: Node, zone: Zone) -> None:
    kit = db_01.kit()
    change = kit.permissions(kit.parameters)[0]
    assert change.resources == (f"arn:{{partition}}:route53:::hostedzone/{zone.id}",)
    allowed = change.conditions["ForAllValues:StringEquals"]
    assert allowed["route53:ChangeResourceRecordSetsNormalizedRecordNames"] == (NAME, OWNER)
    assert allowed["route53:ChangeResourceRecordSetsActions"] == ("CREATE", "DELETE")


def test_role_arn_needs_only_assume_role_permission(db_01: Node) -> None:
    role = "arn:aws:iam::123456789012:role/dns"
    kit = db_01.kit(role_arn=role)
    (needed,) = kit.permissions(kit.parameters)
    assert (needed.actions, needed.resources) == (("sts:AssumeRole",), (role,))
