"""Tests of the behaviour that the `ebs` and `eni` kits share when AWS is healthy."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.kits.attachment.harness import Thing, Zone, in_python

pytestmark = pytest.mark.usefixtures("at_once")  # These tests assert the exact sequence of EC2 calls.


def test_restore_attaches_once_and_repeat_only_describes(thing: Thing, zone: Zone) -> None:
    thing.restore("db-03")
    assert zone.operations() == [thing.look, thing.attaching, thing.look]
    thing.restore("db-03")
    assert zone.operations()[3:] == [thing.look]
    assert thing.at() == "db-03"
    assert thing.health("db-03") is Health.OK


@pytest.mark.parametrize("stopped", [True, False])
def test_restore_detaches_from_former_owner_without_force(thing: Thing, zone: Zone, stopped: bool) -> None:
    thing.attach("db-01")
    if stopped:
        zone.stop("db-01")
    with zone.heard() as heard:
        thing.restore("db-03")
    assert zone.changes() == [thing.detaching, thing.attaching]
    assert [each["Force"] for each in heard if "Force" in each] == [False]
    assert thing.at() == "db-03"


def test_restore_refuses_to_detach_from_running_non_node(thing: Thing, zone: Zone) -> None:
    thing.attach("stranger")
    with pytest.raises(KitError, match="which is running and no node of this hierarchy") as caught:
        thing.restore("db-03")
    assert not isinstance(caught.value, Unanswered)
    assert zone.changes() == []
    (finding,) = thing.validate("db-03")
    assert finding.problem.endswith("which is running and no node of this hierarchy")
    assert thing.by_hand in finding.remedy
    zone.stop("stranger")
    thing.restore("db-03")
    assert thing.at() == "db-03"


def test_restore_waits_for_the_device(thing: Thing) -> None:
    thing.hide("db-03")
    kit = thing.kit("db-03")

    async def appears_once_attached() -> None:
        restoring = asyncio.create_task(kit.restore())
        while thing.at() is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not restoring.done()
        thing.show("db-03")
        await restoring

    thing.zone.agent.run(appears_once_attached())
    assert thing.health("db-03") is Health.OK


def test_remove_succeeds_when_device_is_missing(thing: Thing, zone: Zone) -> None:
    thing.hide("db-01")
    thing.remove("db-01")
    assert thing.commands("db-01") == 0
    assert zone.operations() == []


def test_recover_reattaches_from_other_node(thing: Thing) -> None:
    thing.attach("db-01")
    thing.zone.agent.run(thing.kit("db-03").recover())
    assert thing.at() == "db-03"


@pytest.mark.parametrize("node", ["db-01", "db-03"])
def test_validate_accepts_healthy_setup_and_changes_nothing(thing: Thing, node: str) -> None:
    assert thing.validate(node) == []
    assert thing.at() is None
    thing.attach("db-01")
    assert thing.validate(node) == []
    assert thing.at() == "db-01"


def test_nonexistent_id_fails_validate_and_check(thing: Thing, zone: Zone) -> None:
    changes: dict[str, Any] = {thing.key: thing.missing}
    (finding,) = thing.validate("db-01", **changes)
    assert finding.problem == f"{thing.missing} doesn't exist in this region"
    gone = thing.check("db-01", **changes)
    assert gone.health is Health.FAILED
    assert "NotFound" in gone.why


@pytest.mark.parametrize("state", ["attaching", "detaching", "busy"])
def test_check_is_unknown_during_transition_while_device_exists(thing: Thing, zone: Zone, state: str) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.told(in_python(thing.look), thing.described(attachment={thing.state: state})):
        assert thing.health("db-01") is Health.UNKNOWN
        thing.hide("db-01")
        assert thing.health("db-01") is Health.FAILED


def test_empty_describe_response_is_inconclusive(thing: Thing, zone: Zone) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.told(in_python(thing.look), {thing.answers: []}):
        assert thing.health("db-01") is Health.UNKNOWN
        with pytest.raises(Unanswered, match="EmptyAnswer"):
            thing.restore("db-03")


def test_restore_in_other_zone_fails_before_detaching(thing: Thing, zone: Zone) -> None:
    thing.attach("db-01")
    with pytest.raises(KitError, match=r"is in .*-1a, which it can't leave; this node is in .*-1c") as caught:
        thing.restore("db-03", in_zone="c")
    assert not isinstance(caught.value, Unanswered)
    assert zone.changes() == []
    (finding,) = thing.validate("db-03", in_zone="c")
    assert finding.remedy in str(caught.value)
    assert thing.elsewhere in finding.remedy


def test_restore_fails_and_names_device_that_never_appears(thing: Thing) -> None:
    thing.hide("db-03")
    with pytest.raises(KitError, match=f"is attached, but {thing.absent('db-03')}") as caught:
        thing.restore("db-03", wait_ms=3_000)
    assert not isinstance(caught.value, Unanswered)
    thing.show("db-03")
    thing.restore("db-03")


def test_check_makes_one_call_and_reports_cause(thing: Thing, zone: Zone) -> None:
    assert thing.kit("db-01").default_check_interval_ms == 30_000
    assert thing.check("db-03").why == f"{thing.id} is attached to nothing"
    thing.attach("db-01")
    thing.serve("db-01")
    check = thing.check("db-03")
    assert (check.health, check.why) == (
        Health.FAILED,
        f"{thing.id} is attached at {zone.instances['db-01']}",
    )
    assert thing.health("db-01") is Health.OK
    thing.hide("db-01")
    check = thing.check("db-01")
    assert (check.health, check.why) == (Health.FAILED, thing.absent("db-01"))
    assert zone.operations() == [thing.look] * 4


def test_details_report_result_of_last_check(thing: Thing, zone: Zone) -> None:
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


def test_validate_reports_delete_on_termination_with_fix(thing: Thing, zone: Zone) -> None:
    thing.attach("db-01")
    with zone.told(in_python(thing.look), thing.described(attachment={"DeleteOnTermination": True})):
        (finding,) = thing.validate("db-03")
    assert finding.problem == f"{thing.id} is deleted when {zone.instances['db-01']} is terminated"
    assert finding.remedy.endswith(thing.keeping)


def test_validate_reports_missing_program(
    thing: Thing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.system.programs.PATH", str(tmp_path))
    (finding,) = thing.validate("db-03")
    assert finding.problem == f"there is no {thing.program}(8)"


def test_declared_permissions_match_calls_made(thing: Thing, zone: Zone) -> None:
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
