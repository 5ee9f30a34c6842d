"""Tests of the `ebs` and `eni` kits under AWS faults. An unanswered check is UNKNOWN and causes no
failover.
"""

import asyncio
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault
from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.aws_server import Rule
from tests.kits.attachment.harness import FakeAttachable, Zone
from tests.kits.aws_harness import ExpiringAuthority

DESCRIBE, ATTACH, DETACH, INSTANCES = (
    "describe_operation",
    "attach_operation",
    "detach_operation",
    "DescribeInstances",
)


def inject_fault(thing: FakeAttachable, operation: str = "", fault: Any = "error", **more: Any) -> None:
    """Inject a fault into `operation`: DESCRIBE, ATTACH, DETACH, INSTANCES, or "" for all operations."""
    name = f"ec2:{getattr(thing, operation, operation)}" if operation else "*"
    thing.zone.server.control.set_faults(Rule(operation=name, fault=fault, **more))


@pytest.mark.parametrize(
    ("operation", "fault", "more"),
    [
        (DESCRIBE, "error", {"left": 2}),
        (INSTANCES, "error", {"left": 2}),
        (DETACH, "error", {"left": 2}),
        (ATTACH, "error", {"left": 2}),
        (DETACH, "drop-after", {}),  # The change is applied, but the response is lost.
        (ATTACH, "drop-after", {}),
        (ATTACH, "drop-before", {"left": 2}),
        (DETACH, "hang", {"left": 1}),
        (ATTACH, "error", {"status": 400, "code": "VolumeInUse", "left": 3}),
        (ATTACH, "error", {"status": 400, "code": "InvalidNetworkInterface.InUse", "left": 3}),
        (DETACH, "error", {"status": 400, "code": "InvalidAttachmentID.NotFound", "left": 3}),
    ],
)
def test_restore_succeeds_despite_transient_fault(
    thing: FakeAttachable, operation: str, fault: str, more: dict[str, Any]
) -> None:
    thing.attach("db-01")
    inject_fault(thing, operation, fault, **more)
    thing.restore("db-03")
    assert thing.attached_to() == "db-03"


@pytest.mark.parametrize(
    ("operation", "fault", "more"),
    [
        *((each, "error", {}) for each in (DESCRIBE, INSTANCES, DETACH, ATTACH)),
        *((each, "drop-before", {}) for each in (INSTANCES, DETACH)),
        (ATTACH, "hang", {}),
        (ATTACH, "error", {"status": 500, "code": "InternalError"}),
    ],
)
def test_restore_raises_unanswered_on_persistent_fault(
    thing: FakeAttachable, operation: str, fault: str, more: dict[str, Any]
) -> None:
    thing.attach("db-01")
    inject_fault(thing, operation, fault, **more)
    with pytest.raises(Unanswered, match="res: restore: "):
        thing.restore("db-03")
    thing.zone.server.control.set_faults()
    thing.restore("db-03")
    assert thing.attached_to() == "db-03"


@pytest.mark.parametrize("operation", [DESCRIBE, INSTANCES, DETACH, ATTACH])
def test_restore_fails_and_names_missing_permission(thing: FakeAttachable, operation: str) -> None:
    thing.attach("db-01")
    inject_fault(thing, operation, status=403, code="UnauthorizedOperation")
    remedy = f"grant ec2:{getattr(thing, operation, operation)} to the node's role"
    with pytest.raises(KitError, match=remedy) as caught:
        thing.restore("db-03")
    assert not isinstance(caught.value, Unanswered)
    assert remedy in [finding.remedy for finding in thing.validate("db-03")]


@pytest.mark.parametrize("was_at", ["db-01", ""])
def test_restore_without_authority_changes_nothing(thing: FakeAttachable, zone: Zone, was_at: str) -> None:
    if was_at:
        thing.attach(was_at)
    with pytest.raises(Unanswered, match="authority over the hierarchy has expired"):
        thing.restore("db-03", authority=ExpiringAuthority(0))
    assert zone.changes() == []
    assert thing.command_count("db-03") == 0


@pytest.mark.parametrize(
    ("fault", "more"),
    [
        ("error", {}),
        ("error", {"status": 403, "code": "UnauthorizedOperation"}),
        ("hang", {}),
        ("drop-before", {}),
        ("drop-after", {}),
    ],
)
def test_unanswered_check_is_unknown_unless_device_is_missing(
    thing: FakeAttachable, zone: Zone, fault: str, more: dict[str, Any]
) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    inject_fault(thing, fault=fault, **more)
    check = thing.check("db-01")
    assert check.health is Health.UNKNOWN
    assert check.why.startswith(f"{thing.describe_operation}: ")
    assert (f"grant ec2:{thing.describe_operation} to the node's role" in check.why) == ("code" in more)
    thing.hide("db-01")
    assert thing.health("db-01") is Health.FAILED
    assert len(zone.operations()) == 2


def test_metadata_outage_is_inconclusive_but_remove_succeeds(thing: FakeAttachable, zone: Zone) -> None:
    thing.serve("db-01")
    kit = thing.kit("db-01")
    aws: Any = kit.tools.aws
    aws.away = AwsError(AwsFault.NETWORK, "instance metadata", "TimeoutError", text="it doesn't answer")
    with pytest.raises(Unanswered, match="instance metadata"):
        zone.agent.run(kit.restore())
    assert zone.agent.run(kit.quick_check()).health is Health.UNKNOWN
    (finding,) = zone.agent.run(kit.validate())
    assert not finding.certain
    zone.agent.run(kit.remove())
    assert thing.command_count("db-01") > 0  # Remove still ran its local commands.
    assert zone.operations() == []


@pytest.mark.parametrize("operation", [DESCRIBE, INSTANCES, ATTACH, DETACH])
def test_validate_reports_unanswered_call_as_uncertain(thing: FakeAttachable, operation: str) -> None:
    thing.attach("db-01")
    inject_fault(thing, operation)
    (finding,) = thing.validate("db-03")
    assert not finding.certain
    assert thing.attached_to() == "db-01"


def test_validate_reports_rejected_call_as_certain(thing: FakeAttachable) -> None:
    """AWS gave a definite response, so advising a later retry would be wrong."""
    inject_fault(thing, DESCRIBE, status=400, code="InvalidParameterValue")
    (finding,) = thing.validate("db-03")
    assert finding.certain
    assert finding.remedy in {"correct `volume`", "correct `interface`"}


@pytest.mark.parametrize("node", ["db-01", "db-03"])
def test_validate_sends_mutating_calls_only_as_dry_runs(thing: FakeAttachable, zone: Zone, node: str) -> None:
    """Validation bypasses the authority check, so every mutating call that it makes must be a dry run."""
    thing.attach("db-01")
    with zone.record_calls() as heard:
        thing.validate(node, authority=ExpiringAuthority(0))
    assert sorted(each["operation"].replace("_", "") for each in heard) == [
        thing.attach_operation.lower(),
        thing.detach_operation.lower(),
    ]
    assert all(each["DryRun"] is True for each in heard)
    assert thing.attached_to() == "db-01"


def test_next_restore_completes_cancelled_restore(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    inject_fault(thing, ATTACH, "hang", left=1)

    async def cut_short() -> None:
        restoring = asyncio.create_task(thing.kit("db-03").restore())
        while thing.attach_operation not in zone.operations():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        restoring.cancel()
        await asyncio.gather(restoring, return_exceptions=True)

    zone.agent.run(cut_short())
    thing.restore("db-03")
    assert thing.attached_to() == "db-03"


def test_check_is_unknown_if_ec2_does_not_find_object_whose_device_exists(thing: FakeAttachable) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    inject_fault(thing, DESCRIBE, status=400, code="InvalidVolume.NotFound")
    assert thing.health("db-01") is Health.UNKNOWN
