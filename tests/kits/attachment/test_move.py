"""Tests of moving a volume or interface to the local node. EC2 is scripted, because moto has no delays."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, stop_detection
from recovery_kits.attachment.move import Attachment, CannotMoveError, Move
from recovery_kits.aws import retry
from recovery_kits.contract import Site, Tools
from tests.kits.attachment.slow_attachable import SlowAttachable

SITE = Site(nodes={"db-01": ("10.0.3.4",), "db-03": ("10.0.3.5",)})
AUTHORITY_EXPIRED = AwsError(AwsFault.NO_AUTHORITY, "AttachVolume", "NoAuthority", text="it has run out")
THROTTLED = AwsError(AwsFault.THROTTLED, "AttachVolume", "RequestLimitExceeded", text="later")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recovery_kits.attachment.move.POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr("recovery_kits.attachment.move.DEVICE_GRACE_S", 0.0)
    monkeypatch.setattr(retry, "BACKOFF_S", 0.0)
    monkeypatch.setattr(stop_detection, "MIN_STOPPED_S", 0.0)


@pytest.fixture
def thing() -> SlowAttachable:
    """Return an unattached object. i-1 is db-01, i-3 is the local node db-03, and i-9 is not a node."""
    return SlowAttachable(
        **{"i-1": ("running", "10.0.3.4"), "i-3": ("running", "10.0.3.5"), "i-9": ("running", "10.0.3.99")}
    )


def tools_for(thing: SlowAttachable) -> Tools:
    aws: Any = SimpleNamespace(ec2=thing.ec2)
    run: Any = None  # a move runs no commands
    return Tools(tag="res", node="db-03", run=run, aws=aws, site=SITE)


async def move(thing: SlowAttachable, within_s: float = 60.0) -> Attachment | None:
    """Move the object to i-3 in simulated time and return its device, which exists while it is attached
    there.
    """

    def device() -> Attachment | None:
        return thing.at if thing.at and (thing.at.instance, thing.at.state) == ("i-3", "attached") else None

    asyncio.get_running_loop().time = lambda: thing.now_s  # type: ignore[method-assign]
    return await Move(thing, "i-3", tools_for(thing), device).run(thing.now_s + within_s)


def test_move_attaches_free_object_once_and_waits(thing: SlowAttachable) -> None:
    asyncio.run(move(thing))
    assert thing.at == Attachment("i-3", "attached", "attach-1")
    asyncio.run(move(thing))
    assert thing.changes == ["attach i-3"]


def test_move_attaches_after_detach_from_former_owner(thing: SlowAttachable) -> None:
    thing.attach_now("i-1")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-1", "attach i-3"]


@pytest.mark.parametrize("state", ["attaching", "detaching"])
def test_move_waits_for_pending_local_transition(thing: SlowAttachable, state: str) -> None:
    thing.attach_now("i-3", state)
    asyncio.run(move(thing))
    assert thing.changes == ([] if state == "attaching" else ["attach i-3"])


def test_move_does_not_repeat_pending_detach(thing: SlowAttachable) -> None:
    thing.attach_now("i-1", "detaching")
    asyncio.run(move(thing))
    assert thing.changes == ["attach i-3"]


def test_move_detaches_from_stopped_non_node(thing: SlowAttachable) -> None:
    thing.instances["i-9"] = ("stopped", "")
    thing.attach_now("i-9")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-9", "attach i-3"]


@pytest.mark.parametrize("holder", ["i-1", "i-9"])
def test_move_does_not_force_on_stale_stopped_state(thing: SlowAttachable, holder: str) -> None:
    """EC2 can still describe an instance as stopped for minutes after it has started."""
    thing.instances[holder] = ("stopped", thing.instances[holder][1])
    thing.holds.add(holder)
    thing.attach_now(holder)
    asks = f"still in state busy on {holder} after .*; stop {holder}, or force the detachment if"
    with pytest.raises(CannotMoveError, match=asks) as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.transient
    assert thing.changes == [f"detach {holder}"]


@pytest.mark.parametrize("was", ["attached", "busy", "detaching"])
def test_move_force_detaches_from_terminated_non_node(thing: SlowAttachable, was: str) -> None:
    thing.instances["i-9"] = ("terminated", "")
    thing.holds.add("i-9")
    thing.attach_now("i-9", was)
    asyncio.run(move(thing))
    assert thing.changes == ["force i-9", "attach i-3"]


@pytest.mark.parametrize("state", ["running", "stopping", "shutting-down", "pending"])
def test_move_never_forces_instance_that_may_be_running(thing: SlowAttachable, state: str) -> None:
    thing.instances["i-1"] = (state, "10.0.3.4")
    thing.holds.add("i-1")
    thing.attach_now("i-1")
    with pytest.raises(
        CannotMoveError, match=r"still in state busy on i-1 after [0-9]+ s; stop i-1"
    ) as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.transient
    assert thing.changes == ["detach i-1"]


def test_move_forces_after_observing_former_owner_stop(thing: SlowAttachable) -> None:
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
def test_move_refuses_to_detach_from_non_node(thing: SlowAttachable, shows: bool) -> None:
    """An instance that EC2 does not describe also counts as a non-node."""
    thing.shows = shows
    thing.attach_now("i-9")
    with pytest.raises(
        CannotMoveError, match=r"i-9, which is .* and is not a node of this hierarchy"
    ) as caught:
        asyncio.run(move(thing))
    assert not caught.value.transient
    assert thing.changes == []


def test_instance_with_node_address_in_other_vpc_is_not_node(thing: SlowAttachable) -> None:
    """A clone of the whole environment has the same private addresses."""
    thing.elsewhere.add("i-1")
    thing.attach_now("i-1")
    with pytest.raises(CannotMoveError, match="i-1, which is running and is not a node of this hierarchy"):
        asyncio.run(move(thing))
    assert thing.changes == []


@pytest.mark.parametrize("state", ["stopping", "shutting-down"])
def test_move_waits_for_stopping_non_node(thing: SlowAttachable, state: str) -> None:
    """A node that is being terminated may already have lost its addresses."""
    thing.instances["i-9"] = (state, "")
    thing.attach_now("i-9")
    with pytest.raises(CannotMoveError, match=r"still in state attached on i-9 after [0-9]+ s") as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert caught.value.transient
    assert thing.changes == []
    thing.instances["i-9"] = ("stopped", "")
    asyncio.run(move(thing))
    assert thing.changes == ["detach i-9", "attach i-3"]


def test_move_refuses_attachment_without_instance(thing: SlowAttachable) -> None:
    thing.attach_now("")
    with pytest.raises(CannotMoveError, match="is not a node of this hierarchy"):
        asyncio.run(move(thing))
    assert thing.changes == []


def test_move_detaches_again_after_losing_attach_race(thing: SlowAttachable) -> None:
    """The former owner's delayed AttachVolume arrives first, so EC2 rejects the local node's request."""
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
def test_move_succeeds_when_responses_are_lost(thing: SlowAttachable, lost: int) -> None:
    thing.attach_now("i-1")
    thing.lost = lost
    asyncio.run(move(thing))
    assert thing.at is not None
    assert thing.at.instance == "i-3"


@pytest.mark.parametrize("lost", [0, 1])
def test_move_tolerates_device_slot_taken_by_own_attempt(
    thing: SlowAttachable, monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    """A stale description or a lost response makes the kit repeat an attach that has already succeeded."""
    look, old = thing.get_attachment, iter([None] * 2)

    async def late_look() -> Attachment | None:
        now = await look()
        return next(old, now)

    monkeypatch.setattr(thing, "get_attachment", late_look)
    thing.lost, thing.in_use = lost, "InvalidParameterValue"
    assert asyncio.run(move(thing)) == Attachment("i-3", "attached", "attach-1")
    assert len(thing.changes) > 1


def test_move_fails_when_device_slot_is_in_use(thing: SlowAttachable) -> None:
    thing.refuses = AwsError(AwsFault.REFUSED, "AttachVolume", "InvalidParameterValue", text="is in use")
    with pytest.raises(AwsError, match="is in use"):
        asyncio.run(move(thing))


def test_move_gives_up_on_persistent_throttling(thing: SlowAttachable) -> None:
    thing.refuses = THROTTLED
    with pytest.raises(AwsError) as caught:
        asyncio.run(move(thing))
    assert caught.value is THROTTLED


def test_move_fails_when_authority_has_expired(thing: SlowAttachable) -> None:
    thing.refuses = AUTHORITY_EXPIRED
    with pytest.raises(AwsError) as caught:
        asyncio.run(move(thing))
    assert caught.value is AUTHORITY_EXPIRED


def test_move_fails_permanently_when_attach_never_succeeds(thing: SlowAttachable) -> None:
    thing.refuses = AwsError(AwsFault.REFUSED, "AttachVolume", "IncorrectState", text="it is being created")
    with pytest.raises(
        CannotMoveError, match=r"still detached after [0-9]+ s, although EC2 reported no error"
    ) as caught:
        asyncio.run(move(thing, within_s=0.1))
    assert not caught.value.transient


@pytest.mark.parametrize("last_seen", [None, "i-3"])
def test_timeout_after_slow_detach_is_transient(
    thing: SlowAttachable, monkeypatch: pytest.MonkeyPatch, last_seen: str | None
) -> None:
    """The error is transient, because the next attempt has the full timeout for attaching."""
    thing.attach_now("i-1")
    look, within_s = thing.get_attachment, 0.2

    async def takes_all_the_time() -> Attachment | None:
        seen = await look()
        if (seen.instance if seen else None) == last_seen:
            thing.now_s += within_s
        return seen

    monkeypatch.setattr(thing, "get_attachment", takes_all_the_time)
    with pytest.raises(CannotMoveError) as caught:
        asyncio.run(move(thing, within_s))
    assert caught.value.transient


@pytest.mark.parametrize("was_at", ["i-1", ""])
def test_next_move_completes_move_cancelled_at_any_step(thing: SlowAttachable, was_at: str) -> None:
    async def cut_short(after: int) -> bool:
        thing.reset(was_at)
        moving = asyncio.create_task(move(thing))
        for _ in range(after):
            await asyncio.sleep(0)
        ended = moving.done()
        moving.cancel()
        await asyncio.gather(moving, return_exceptions=True)
        await move(thing)
        assert thing.at is not None
        assert (thing.at.instance, thing.at.state) == ("i-3", "attached")
        # The detach and the attach are each repeated at most once.
        assert len(thing.changes) <= 4, thing.changes
        return ended

    places = next(after for after in range(1_000) if asyncio.run(cut_short(after)))
    assert places > 10


def test_move_ignores_stale_local_attachment_without_device(
    thing: SlowAttachable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """EC2 still reports an earlier attachment to the local node."""
    thing.attach_now("i-1")
    look, old = thing.get_attachment, iter([Attachment("i-3", "attached", "attach-0")] * 5)

    async def late() -> Attachment | None:
        return next(old, None) or await look()

    monkeypatch.setattr(thing, "get_attachment", late)
    assert asyncio.run(move(thing)) == thing.at
    assert thing.changes == ["detach i-1", "attach i-3"]


def test_move_succeeds_when_device_appears_before_ec2_reports_it(
    thing: SlowAttachable, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = thing.get_attachment

    async def never_shows() -> None:
        await look()  # Advance the simulated time.

    monkeypatch.setattr(thing, "get_attachment", never_shows)
    assert asyncio.run(move(thing)) == Attachment("i-3", "attached", "attach-1")
    assert thing.changes[0] == "attach i-3"


def test_move_waits_grace_period_for_device_after_deadline(
    thing: SlowAttachable, monkeypatch: pytest.MonkeyPatch
) -> None:
    thing.attach_now("i-3")
    looks = iter([None, None, "there"])

    async def appears() -> str | None:
        now_s = asyncio.get_running_loop().time()
        return await Move(thing, "i-3", tools_for(thing), lambda: next(looks)).run(now_s)

    assert asyncio.run(appears()) is None
    monkeypatch.setattr("recovery_kits.attachment.move.DEVICE_GRACE_S", 60.0)
    assert asyncio.run(appears()) == "there"
