"""Tests for the status of a leg, on which the source's background tasks and the operator rely."""

import errno
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import LagReport
from tests.kits.mirror.controller_harness import SPEC, FakeUnsent, healthy
from tests.kits.mirror.handover_harness import DETACHED, HandoverWorld
from tests.kits.mirror.legs import MIB, DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import reporting_to_voters

RECOVERING = {"slot": 1, "in_sync": False}


@pytest.fixture
def world(monkeypatch):
    return HandoverWorld(monkeypatch, SPEC)


@pytest.mark.parametrize(
    ("situation", "is_responsive", "is_steady"),
    [
        ("healthy", True, True),
        ("requests stall", False, False),
        ("connection died since the last poll", False, False),
        ("resync", False, False),
        ("reattach requested", True, False),
        ("new connection requested", True, False),
        ("connection is being replaced", True, False),
    ],
)
@on_virtual_loop
async def test_leg_is_available_for_background_work_only_while_it_is_in_sync_and_answers(
    world, situation, is_responsive, is_steady
):
    async with healthy(world):
        match situation:
            case "requests stall":
                world.waiting = 3
                await world.run_steps(3)
            case "connection died since the last poll":
                world.dead = True
            case "resync":
                world.leg = RECOVERING
                await world.run_steps(1)
            case "reattach requested":
                world.controller.request_resync(full=False)
            case "new connection requested":
                world.controller.request_new_connection()
            case "connection is being replaced":
                world.is_replacing = True
        assert (world.controller.is_responsive, world.controller.is_steady) == (is_responsive, is_steady)


@pytest.mark.parametrize(
    ("mode", "has_relay", "sent_until", "has_received"),
    [
        ("sync", False, None, True),
        ("sync", True, 4_000, False),
        ("async", False, None, False),
        ("async", True, 5_000, False),
        ("async", True, 5_001, True),
    ],
    ids=["sync", "leftover relay", "unregistered relay", "same millisecond", "delivered"],
)
@on_virtual_loop
async def test_acknowledged_write_is_durable_only_after_any_relay_has_delivered_it(
    monkeypatch, mode, has_relay, sent_until, has_received
):
    unsent = FakeUnsent({"db-02": Chunks()} if has_relay else {})
    unsent.lag_report = sent_until and LagReport(at_ms=6_000, lag_bytes=4_096, lag_ms=6_000 - sent_until)
    world = HandoverWorld(monkeypatch, replace(SPEC, mode=mode), unsent)
    await world.run_steps(1)
    assert world.controller.has_received(5_000) is has_received


@pytest.mark.parametrize(
    ("mode", "unsent", "actions"),
    [("sync", {}, []), ("async", {"db-02": Chunks()}, []), ("async", {"db-02": None}, DETACHED)],
    ids=["sync", "async", "unknown unsent writes"],
)
@on_virtual_loop
async def test_restarted_agent_keeps_a_leg_unless_it_may_lack_writes(monkeypatch, mode, unsent, actions):
    world = HandoverWorld(monkeypatch, replace(SPEC, mode=mode), FakeUnsent(unsent))
    world.image = None
    world.controller.adopt_device()
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(5)
        assert (world.actions, world.may_take_over) == (actions, not actions)


@pytest.mark.parametrize(("leg", "waiting"), [({"in_sync": False, "faulty": True}, 0), ({}, 3)])
@on_virtual_loop
async def test_failed_or_hung_leg_is_shown_as_waiting_until_the_voters_agree(world, leg, waiting):
    async with healthy(world):
        world.voters.open.clear()
        world.image, world.leg, world.waiting = None, {"slot": 1, **leg}, waiting
        await world.run_steps(15)
        assert (world.controller.details()["state"], world.actions) == ("waiting", [])
        world.voters.open.set()
        await world.run_steps(2)
        assert world.actions == DETACHED


@pytest.mark.parametrize(
    ("features", "kind", "size_bytes"), [(1 | 2, "full", 1 << 30), (1 | 2 | 128, "union", 2 * 65_536)]
)
@on_virtual_loop
async def test_restarted_agent_identifies_the_kind_of_a_running_resync(world, features, kind, size_bytes):
    world.leg, world.image = RECOVERING, DiskLeg(features=features).image()
    world.local_leg.dirty = (3, 4)
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(2)
        await world.controller.identify_running_resync()
        world.leg = {"slot": 1}
        await world.run_steps(1)
    assert (world.controller.last_resync.kind, world.controller.last_resync.bytes) == (kind, size_bytes)


@on_virtual_loop
async def test_resync_that_this_agent_has_started_keeps_its_kind(world):
    world.leg, world.index, world.image = None, None, bytes(MIB)
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(3)
        world.image = DiskLeg().image()
        await world.controller.identify_running_resync()
        assert (world.controller.progress.kind, world.controller.progress.resumed) == ("full", False)


@on_virtual_loop
async def test_resync_that_ends_while_it_is_being_identified_is_not_shown_again(world):
    read_member = world.read_member

    async def finish_and_read(device):
        world.leg = {"slot": 1}
        world.controller.update(world.state())
        return await read_member(device)

    world.leg, world.read_member = RECOVERING, finish_and_read
    world.controller.update(world.state())
    await world.controller.identify_running_resync()
    assert "percent" not in world.controller.details()


@on_virtual_loop
async def test_resync_that_md_has_failed_is_not_reported_as_complete(world):
    world.leg = RECOVERING
    world.controller.update(world.state())
    world.leg = {**RECOVERING, "faulty": True}
    world.controller.update(world.state())
    assert world.controller.last_resync is None
    assert world.queue.is_free


@on_virtual_loop
async def test_completed_resync_lets_the_next_target_start(world):
    world.leg = RECOVERING
    world.controller.update(world.state())
    assert not world.queue.is_free
    world.leg = {"slot": 1}
    world.controller.update(world.state())
    assert world.queue.is_free


@on_virtual_loop
async def test_slow_leg_that_cannot_be_removed_shows_that_error(monkeypatch):
    world = HandoverWorld(monkeypatch, replace(SPEC, drops_slow=True))
    world.remove = AsyncMock(side_effect=OSError(errno.EBUSY, "md still uses nbd0"))
    async with healthy(world):
        for _ in range(60):
            world.answered, world.busy_ms = world.answered + 1, world.busy_ms + 800
            await world.run_steps(1)
        assert "md still uses nbd0" in world.controller.details()["why"]
