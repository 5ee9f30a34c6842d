"""Tests of the behaviour that the `ebs` and `eni` kits share when AWS is healthy."""

import asyncio
from typing import Any

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.kits.attachment.harness import FakeAttachable, Zone, snake_case

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("at_once"),
]  # These tests assert the exact sequence of EC2 calls.


def test_restore_attaches_once_and_repeat_only_describes(thing: FakeAttachable, zone: Zone) -> None:
    thing.restore("db-03")
    assert zone.operations() == [thing.describe_operation, thing.attach_operation, thing.describe_operation]
    thing.restore("db-03")
    assert zone.operations()[3:] == [thing.describe_operation]
    assert thing.attached_to() == "db-03"
    assert thing.health("db-03") is Health.OK


@pytest.mark.parametrize("stopped", [True, False])
def test_restore_detaches_from_former_owner_without_force(
    thing: FakeAttachable, zone: Zone, stopped: bool
) -> None:
    thing.attach("db-01")
    if stopped:
        zone.stop("db-01")
    with zone.record_calls() as heard:
        thing.restore("db-03")
    assert zone.changes() == [thing.detach_operation, thing.attach_operation]
    assert [each["Force"] for each in heard if "Force" in each] == [False]
    assert thing.attached_to() == "db-03"


def test_restore_refuses_to_detach_from_running_non_node(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("stranger")
    with pytest.raises(KitError, match="which is running and is not a node of this hierarchy") as caught:
        thing.restore("db-03")
    assert not isinstance(caught.value, Unanswered)
    assert zone.changes() == []
    (finding,) = thing.validate("db-03")
    assert finding.problem.endswith("which is running and is not a node of this hierarchy")
    assert thing.detach_command in finding.remedy
    zone.stop("stranger")
    thing.restore("db-03")
    assert thing.attached_to() == "db-03"


def test_restore_waits_for_the_device(thing: FakeAttachable) -> None:
    thing.hide("db-03")
    kit = thing.kit("db-03")

    async def appears_once_attached() -> None:
        restoring = asyncio.create_task(kit.restore())
        while thing.attached_to() is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not restoring.done()
        thing.show("db-03")
        await restoring

    thing.zone.agent.run(appears_once_attached())
    assert thing.health("db-03") is Health.OK


def test_remove_succeeds_when_device_is_missing(thing: FakeAttachable, zone: Zone) -> None:
    thing.hide("db-01")
    thing.remove("db-01")
    assert thing.command_count("db-01") == 0
    assert zone.operations() == []


def test_recover_reattaches_from_other_node(thing: FakeAttachable) -> None:
    thing.attach("db-01")
    thing.zone.agent.run(thing.kit("db-03").recover())
    assert thing.attached_to() == "db-03"


@pytest.mark.parametrize("node", ["db-01", "db-03"])
def test_validate_accepts_healthy_setup_and_changes_nothing(thing: FakeAttachable, node: str) -> None:
    assert thing.validate(node) == []
    assert thing.attached_to() is None
    thing.attach("db-01")
    assert thing.validate(node) == []
    assert thing.attached_to() == "db-01"


def test_nonexistent_id_fails_validate_and_check(thing: FakeAttachable, zone: Zone) -> None:
    changes: dict[str, Any] = {thing.key: thing.missing_id}
    (finding,) = thing.validate("db-01", **changes)
    assert finding.problem == f"{thing.missing_id} does not exist in this region"
    gone = thing.check("db-01", **changes)
    assert gone.health is Health.FAILED
    assert "NotFound" in gone.why


@pytest.mark.parametrize("state", ["attaching", "detaching", "busy"])
def test_check_is_unknown_during_transition_while_device_exists(
    thing: FakeAttachable, zone: Zone, state: str
) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.stub_response(
        snake_case(thing.describe_operation), thing.describe_response(attachment={thing.state: state})
    ):
        assert thing.health("db-01") is Health.UNKNOWN
        thing.hide("db-01")
        assert thing.health("db-01") is Health.FAILED


def test_empty_describe_response_is_inconclusive(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.stub_response(snake_case(thing.describe_operation), {thing.response_key: []}):
        assert thing.health("db-01") is Health.UNKNOWN
        with pytest.raises(Unanswered, match="EmptyAnswer"):
            thing.restore("db-03")


def test_restore_in_other_zone_fails_before_detaching(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    with pytest.raises(
        KitError, match=r"is in .*-1a and cannot be attached to this node, which is in .*-1c"
    ) as caught:
        thing.restore("db-03", in_zone="c")
    assert not isinstance(caught.value, Unanswered)
    assert zone.changes() == []
    (finding,) = thing.validate("db-03", in_zone="c")
    assert finding.remedy in str(caught.value)
    assert thing.multi_zone_kit in finding.remedy


def test_restore_fails_and_names_device_that_never_appears(thing: FakeAttachable) -> None:
    thing.hide("db-03")
    with pytest.raises(KitError, match=f"is attached, but {thing.missing_device_message('db-03')}") as caught:
        thing.restore("db-03", wait_ms=3_000)
    assert not isinstance(caught.value, Unanswered)
    thing.show("db-03")
    thing.restore("db-03")


def test_check_makes_one_call_and_reports_cause(thing: FakeAttachable, zone: Zone) -> None:
    assert thing.kit("db-01").default_check_interval_ms == 30_000
    assert (
        thing.check("db-03").why
        == f"{thing.id} is detached, but should be attached to {zone.instances['db-03']}"
    )
    thing.attach("db-01")
    thing.serve("db-01")
    check = thing.check("db-03")
    assert (check.health, check.why) == (
        Health.FAILED,
        (
            f"{thing.id} is in state attached on {zone.instances['db-01']}, "
            f"but should be attached to {zone.instances['db-03']}"
        ),
    )
    assert thing.health("db-01") is Health.OK
    thing.hide("db-01")
    check = thing.check("db-01")
    assert (check.health, check.why) == (Health.FAILED, thing.missing_device_message("db-01"))
    assert zone.operations() == [thing.describe_operation] * 4


def test_details_report_result_of_last_check(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    kit = thing.kit("db-01")
    assert kit.details()["attached_to"] is None
    zone.agent.run(kit.quick_check())
    assert kit.details() == {
        thing.key: thing.id,
        "device": thing.name,
        "attached_to": zone.instances["db-01"],
        "attachment": "attached",
        "zone": "ap-northeast-1a",
    }


def test_validate_reports_delete_on_termination_with_fix(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    with zone.stub_response(
        snake_case(thing.describe_operation),
        thing.describe_response(attachment={"DeleteOnTermination": True}),
    ):
        (finding,) = thing.validate("db-03")
    assert finding.problem == f"{thing.id} will be deleted when {zone.instances['db-01']} is terminated"
    assert finding.remedy.endswith(thing.retain_command_suffix)


def test_validate_reports_missing_program(thing: FakeAttachable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recovery_kits.attachment.kit.find_program", lambda name: None)
    (finding,) = thing.validate("db-03")
    assert finding.problem == f"{thing.program}(8) is not installed"


def test_declared_permissions_match_calls_made(thing: FakeAttachable, zone: Zone) -> None:
    thing.attach("db-01")
    thing.validate("db-03")
    thing.restore("db-03")
    thing.check("db-03")
    thing.remove("db-03")
    kit = thing.kit("db-03")
    moving, seeing = kit.permissions(kit.parameters)
    assert {f"ec2:{each}" for each in zone.operations()} == {*moving.actions, *seeing.actions}
    assert moving.resources[0].endswith(f"/{thing.id}")
    assert seeing.resources == ("*",)
