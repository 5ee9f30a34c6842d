"""What the kits ebs and eni promise alike while AWS works."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from tests.kits.attachment.harness import Thing, Zone, in_python

pytestmark = pytest.mark.usefixtures("at_once")  # what is asked of EC2, one by one


def test_restore_attaches_a_free_one_and_again_is_one_look(thing: Thing, zone: Zone) -> None:
    thing.restore("db-03")
    assert zone.operations() == [thing.look, thing.attaching, thing.look]
    thing.restore("db-03")
    assert zone.operations()[3:] == [thing.look]
    assert thing.at() == "db-03"
    assert thing.health("db-03") is Health.OK


@pytest.mark.parametrize("stopped", [True, False])
def test_restore_takes_it_from_the_former_owner_without_force(
    thing: Thing, zone: Zone, stopped: bool
) -> None:
    thing.attach("db-01")
    if stopped:
        zone.stop("db-01")
    with zone.heard() as heard:
        thing.restore("db-03")
    assert zone.changes() == [thing.detaching, thing.attaching]
    assert [each["Force"] for each in heard if "Force" in each] == [False]
    assert thing.at() == "db-03"


def test_it_is_not_taken_from_a_running_machine_outside_the_hierarchy(thing: Thing, zone: Zone) -> None:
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


def test_remove_without_the_device_is_success(thing: Thing, zone: Zone) -> None:
    thing.hide("db-01")
    thing.remove("db-01")
    assert thing.commands("db-01") == 0
    assert zone.operations() == []


def test_recover_takes_a_stolen_one_back(thing: Thing) -> None:
    thing.attach("db-01")
    thing.zone.agent.run(thing.kit("db-03").recover())
    assert thing.at() == "db-03"


@pytest.mark.parametrize("node", ["db-01", "db-03"])
def test_nothing_is_found_where_all_is_well_and_nothing_changes(thing: Thing, node: str) -> None:
    assert thing.validate(node) == []
    assert thing.at() is None
    thing.attach("db-01")
    assert thing.validate(node) == []
    assert thing.at() == "db-01"


def test_a_missing_one_is_found(thing: Thing, zone: Zone) -> None:
    changes: dict[str, Any] = {thing.key: thing.missing}
    (finding,) = thing.validate("db-01", **changes)
    assert finding.problem == f"{thing.missing} doesn't exist in this region"
    gone = thing.check("db-01", **changes)
    assert gone.health is Health.FAILED
    assert "NotFound" in gone.why


@pytest.mark.parametrize("state", ["attaching", "detaching", "busy"])
def test_while_it_comes_or_goes_with_its_device_there_a_check_is_unknown(
    thing: Thing, zone: Zone, state: str
) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.told(in_python(thing.look), thing.described(attachment={thing.state: state})):
        assert thing.health("db-01") is Health.UNKNOWN
        thing.hide("db-01")
        assert thing.health("db-01") is Health.FAILED


def test_an_empty_answer_is_no_evidence(thing: Thing, zone: Zone) -> None:
    thing.attach("db-01")
    thing.serve("db-01")
    with zone.told(in_python(thing.look), {thing.answers: []}):
        assert thing.health("db-01") is Health.UNKNOWN
        with pytest.raises(Unanswered, match="EmptyAnswer"):
            thing.restore("db-03")


def test_a_node_in_another_zone_is_refused_before_anything_is_detached(thing: Thing, zone: Zone) -> None:
    thing.attach("db-01")
    with pytest.raises(KitError, match=r"is in .*-1a, which it can't leave; this node is in .*-1c") as caught:
        thing.restore("db-03", in_zone="c")
    assert not isinstance(caught.value, Unanswered)
    assert zone.changes() == []
    (finding,) = thing.validate("db-03", in_zone="c")
    assert finding.remedy in str(caught.value)
    assert thing.elsewhere in finding.remedy


def test_a_device_that_never_appears_is_a_failure_that_says_what_was_looked_for(thing: Thing) -> None:
    thing.hide("db-03")
    with pytest.raises(KitError, match=f"is attached, but {thing.absent('db-03')}") as caught:
        thing.restore("db-03", wait_ms=3_000)
    assert not isinstance(caught.value, Unanswered)
    thing.show("db-03")
    thing.restore("db-03")


def test_a_check_is_one_call_and_says_what_is_wrong(thing: Thing, zone: Zone) -> None:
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


def test_details_tell_what_the_last_look_saw(thing: Thing, zone: Zone) -> None:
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


def test_one_that_dies_with_its_instance_is_found_with_the_command_that_mends_it(
    thing: Thing, zone: Zone
) -> None:
    thing.attach("db-01")
    with zone.told(in_python(thing.look), thing.described(attachment={"DeleteOnTermination": True})):
        (finding,) = thing.validate("db-03")
    assert finding.problem == f"{thing.id} is deleted when {zone.instances['db-01']} is terminated"
    assert finding.remedy.endswith(thing.keeping)


def test_a_missing_program_is_found(thing: Thing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.system.programs.PATH", str(tmp_path))
    (finding,) = thing.validate("db-03")
    assert finding.problem == f"there is no {thing.program}(8)"


def test_permissions_are_what_the_actions_and_validate_call(thing: Thing, zone: Zone) -> None:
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
