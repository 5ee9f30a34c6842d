"""How a volume or an interface comes here while EC2 takes its time; a scripted EC2, for moto takes none."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, stop_detection
from recovery_kits.attachment.move import Attachment, CannotMove, Move
from recovery_kits.aws import retry
from recovery_kits.contract import Site, Tools
from tests.kits.attachment.slow import SlowThing

SITE = Site(nodes={"db-01": ("10.0.3.4",), "db-03": ("10.0.3.5",)})
AUTHORITY_IS_OVER = AwsError(AwsFault.NO_AUTHORITY, "AttachVolume", "NoAuthority", text="it has run out")
THROTTLED = AwsError(AwsFault.THROTTLED, "AttachVolume", "RequestLimitExceeded", text="later")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recovery_kits.attachment.move.PAUSE_S", 0.0)
    monkeypatch.setattr("recovery_kits.attachment.move.DEVICE_GRACE_S", 0.0)
    monkeypatch.setattr(retry, "BACKOFF_S", 0.0)
    monkeypatch.setattr(stop_detection, "SETTLED_S", 0.0)


@pytest.fixture
def thing() -> SlowThing:
    """Free; i-1 is db-01, i-3 is this node, db-03; i-9 is somebody else's."""
    return SlowThing(
        **{"i-1": ("running", "10.0.3.4"), "i-3": ("running", "10.0.3.5"), "i-9": ("running", "10.0.3.99")}
    )


def tools_for(thing: SlowThing) -> Tools:
    aws: Any = SimpleNamespace(ec2=thing.ec2)
    run: Any = None  # a move runs no commands
    return Tools(tag="res", node="db-03", run=run, aws=aws, site=SITE)


async def move(thing: SlowThing, within_s: float = 60.0) -> Attachment | None:
    """Its device, which shows as long as it is attached here in truth. The loop's time is the thing's."""

    def device() -> Attachment | None:
        return thing.at if thing.at and (thing.at.instance, thing.at.state) == ("i-3", "attached") else None

    asyncio.get_running_loop().time = lambda: thing.now_s  # type: ignore[method-assign]
    return await Move(thing, "i-3", tools_for(thing), device).finish(thing.now_s + within_s)


def test_a_free_thing_is_attached_once_and_waited_for(thing: SlowThing) -> None:
    asyncio.run(move(thing))
    assert thing.at == Attachment("i-3", "attached", "attach-1")
    asyncio.run(move(thing))
    assert thing.changes == ["attach i-3"]


def test_it_is_taken_from_the_former_owner_once_it_has_left(thing: SlowThing) -> None:
    thing.attach_now("i-1")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-1", "attach i-3"]


@pytest.mark.parametrize("state", ["attaching", "detaching"])
def test_what_is_under_way_here_is_waited_for(thing: SlowThing, state: str) -> None:
    thing.attach_now("i-3", state)
    asyncio.run(move(thing))
    assert thing.changes == ([] if state == "attaching" else ["attach i-3"])


def test_what_is_leaving_the_former_owner_already_is_not_asked_to_again(thing: SlowThing) -> None:
    thing.attach_now("i-1", "detaching")
    asyncio.run(move(thing))
    assert thing.changes == ["attach i-3"]


def test_it_is_taken_from_a_machine_that_is_off_whosever_it_is(thing: SlowThing) -> None:
    thing.instances["i-9"] = ("stopped", "")
    thing.attach_now("i-9")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-9", "attach i-3"]


@pytest.mark.parametrize("holder", ["i-1", "i-9"])
def test_a_machine_that_uses_it_keeps_it_though_an_old_description_says_stopped(
    thing: SlowThing, holder: str
) -> None:
    """As for minutes after its start."""
    thing.instances[holder] = ("stopped", thing.instances[holder][1])
    thing.holds.add(holder)
    thing.attach_now(holder)
    asks = f"still busy at {holder} after .*; stop {holder} or, if it is certainly off, detach it"
    with pytest.raises(CannotMove, match=asks) as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.passing
    assert thing.changes == [f"detach {holder}"]


@pytest.mark.parametrize("was", ["attached", "busy", "detaching"])
def test_a_machine_that_is_terminated_is_forced_whosever_it_is(thing: SlowThing, was: str) -> None:
    thing.instances["i-9"] = ("terminated", "")
    thing.holds.add("i-9")
    thing.attach_now("i-9", was)
    asyncio.run(move(thing))
    assert thing.changes == ["force i-9", "attach i-3"]


@pytest.mark.parametrize("state", ["running", "stopping", "shutting-down", "pending"])
def test_a_machine_that_may_be_on_is_never_forced(thing: SlowThing, state: str) -> None:
    thing.instances["i-1"] = (state, "10.0.3.4")
    thing.holds.add("i-1")
    thing.attach_now("i-1")
    with pytest.raises(CannotMove, match=r"still busy at i-1 after [0-9]+ s; stop i-1") as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.passing
    assert thing.changes == ["detach i-1"]


def test_force_comes_once_the_former_owner_was_seen_going_off(thing: SlowThing) -> None:
    thing.holds.add("i-1")
    thing.attach_now("i-1", "busy")

    async def stopped_meanwhile() -> None:
        moving = asyncio.create_task(move(thing))
        for _ in range(50):
            await asyncio.sleep(0)
        assert thing.changes == []
        thing.instances["i-1"] = ("stopped", "10.0.3.4")
        await moving

    asyncio.run(stopped_meanwhile())
    assert thing.changes == ["force i-1", "attach i-3"]


@pytest.mark.parametrize("shows", [True, False])
def test_nothing_is_taken_from_a_machine_outside_the_hierarchy(thing: SlowThing, shows: bool) -> None:
    """Nor from one that EC2 doesn't describe."""
    thing.shows = shows
    thing.attach_now("i-9")
    with pytest.raises(CannotMove, match=r"i-9, which is .* and no node of this hierarchy") as caught:
        asyncio.run(move(thing))
    assert not caught.value.passing
    assert thing.changes == []


def test_a_machine_of_another_vpc_is_no_node_though_it_has_a_nodes_address(thing: SlowThing) -> None:
    """A copy of the whole environment has."""
    thing.elsewhere.add("i-1")
    thing.attach_now("i-1")
    with pytest.raises(CannotMove, match="i-1, which is running and no node of this hierarchy"):
        asyncio.run(move(thing))
    assert thing.changes == []


@pytest.mark.parametrize("state", ["stopping", "shutting-down"])
def test_a_machine_outside_the_hierarchy_that_is_ending_is_waited_for(thing: SlowThing, state: str) -> None:
    """A node that is being terminated may have lost its addresses already."""
    thing.instances["i-9"] = (state, "")
    thing.attach_now("i-9")
    with pytest.raises(CannotMove, match=r"still attached at i-9 after [0-9]+ s") as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.passing
    assert thing.changes == []
    thing.instances["i-9"] = ("stopped", "")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-9", "attach i-3"]


def test_nothing_is_taken_from_what_is_no_instance(thing: SlowThing) -> None:
    thing.attach_now("")
    with pytest.raises(CannotMove, match="no node of this hierarchy"):
        asyncio.run(move(thing))
    assert thing.changes == []


def test_a_former_owner_that_was_quicker_is_taken_from_again(thing: SlowThing) -> None:
    """Its late AttachVolume lands just before this node's, which EC2 refuses."""
    attach = thing.attach

    async def too_late(instance: str) -> None:
        thing.attach_now("i-1")
        thing.attach = attach  # type: ignore[method-assign]
        await attach(instance)

    thing.attach = too_late  # type: ignore[method-assign]
    asyncio.run(move(thing))
    assert thing.changes == ["attach i-3", "detach i-1", "attach i-3"]
    assert thing.at is not None
    assert thing.at.instance == "i-3"


@pytest.mark.parametrize("lost", [1, 2, 3, 4, 6])
def test_a_change_whose_answer_was_lost_counts_if_it_shows(thing: SlowThing, lost: int) -> None:
    thing.attach_now("i-1")
    thing.lost = lost
    asyncio.run(move(thing))
    assert thing.at is not None
    assert thing.at.instance == "i-3"


@pytest.mark.parametrize("lost", [0, 1])
def test_a_place_that_this_nodes_own_earlier_try_has_taken_is_no_failure(
    thing: SlowThing, monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    """The description is old, or the answer was lost: EC2 is asked again."""
    look, old = thing.look, iter([None] * 2)

    async def late_look() -> Attachment | None:
        now = await look()
        return next(old, now)

    monkeypatch.setattr(thing, "look", late_look)
    thing.lost, thing.in_use = lost, "InvalidParameterValue"
    assert asyncio.run(move(thing)) == Attachment("i-3", "attached", "attach-1")
    assert len(thing.changes) > 1


def test_a_place_that_something_else_has_is_a_failure(thing: SlowThing) -> None:
    thing.refuses = AwsError(AwsFault.REFUSED, "AttachVolume", "InvalidParameterValue", text="is in use")
    with pytest.raises(AwsError, match="is in use"):
        asyncio.run(move(thing))


def test_a_change_that_nobody_answers_and_that_does_not_show_is_given_up(thing: SlowThing) -> None:
    thing.refuses = THROTTLED
    with pytest.raises(AwsError) as caught:
        asyncio.run(move(thing))
    assert caught.value is THROTTLED


def test_without_authority_nothing_is_tried_twice(thing: SlowThing) -> None:
    thing.refuses = AUTHORITY_IS_OVER
    with pytest.raises(AwsError) as caught:
        asyncio.run(move(thing))
    assert caught.value is AUTHORITY_IS_OVER


def test_what_never_gets_attached_is_a_failure_in_the_end(thing: SlowThing) -> None:
    thing.refuses = AwsError(AwsFault.REFUSED, "AttachVolume", "IncorrectState", text="it is being created")
    with pytest.raises(CannotMove, match=r"isn't attached after [0-9]+ s, nor refused") as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert not caught.value.passing


@pytest.mark.parametrize("last_seen", [None, "i-3"])
def test_time_that_went_by_while_it_left_the_former_owner_is_no_failure(
    thing: SlowThing, monkeypatch: pytest.MonkeyPatch, last_seen: str | None
) -> None:
    """The next try has all of it for attaching."""
    thing.attach_now("i-1")
    look, within_s = thing.look, 0.2

    async def takes_all_the_time() -> Attachment | None:
        seen = await look()
        if (seen.instance if seen else None) == last_seen:
            thing.now_s += within_s
        return seen

    monkeypatch.setattr(thing, "look", takes_all_the_time)
    with pytest.raises(CannotMove) as caught:
        asyncio.run(move(thing, within_s))
    assert caught.value.passing


@pytest.mark.parametrize("was_at", ["i-1", ""])
def test_a_move_that_is_cut_short_anywhere_is_finished_by_the_next(thing: SlowThing, was_at: str) -> None:
    async def cut_short(after: int) -> bool:
        thing.begin_afresh(was_at)
        moving = asyncio.create_task(move(thing))
        for _ in range(after):
            await asyncio.sleep(0)
        ended = moving.done()
        moving.cancel()
        await asyncio.gather(moving, return_exceptions=True)
        await move(thing)
        assert thing.at is not None
        assert (thing.at.instance, thing.at.state) == ("i-3", "attached")
        assert len(thing.changes) <= 4, thing.changes  # at most each of the two a second time
        return ended

    places = next(after for after in range(1_000) if asyncio.run(cut_short(after)))
    assert places > 10


def test_an_answer_from_before_it_left_is_not_believed_without_its_device(
    thing: SlowThing, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was here a minute ago, and EC2 says so still."""
    thing.attach_now("i-1")
    look, old = thing.look, iter([Attachment("i-3", "attached", "attach-0")] * 5)

    async def late() -> Attachment | None:
        return next(old, None) or await look()

    monkeypatch.setattr(thing, "look", late)
    assert asyncio.run(move(thing)) == thing.at
    assert thing.changes == ["detach i-1", "attach i-3"]


def test_what_was_accepted_counts_with_its_device_before_it_shows(
    thing: SlowThing, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = thing.look

    async def never_shows() -> None:
        await look()  # time goes by

    monkeypatch.setattr(thing, "look", never_shows)
    assert asyncio.run(move(thing)) == Attachment("i-3", "attached", "attach-1")
    assert thing.changes[0] == "attach i-3"


def test_a_device_has_a_moment_to_appear_however_late_it_was_attached(
    thing: SlowThing, monkeypatch: pytest.MonkeyPatch
) -> None:
    thing.attach_now("i-3")
    looks = iter([None, None, "there"])

    async def appears() -> str | None:
        now_s = asyncio.get_running_loop().time()
        return await Move(thing, "i-3", tools_for(thing), lambda: next(looks)).finish(now_s)

    assert asyncio.run(appears()) is None
    monkeypatch.setattr("recovery_kits.attachment.move.DEVICE_GRACE_S", 60.0)
    assert asyncio.run(appears()) == "there"
