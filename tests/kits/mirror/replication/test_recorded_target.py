"""Tests for how `LegController` records the writes that a failed target misses, and delivers them later."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from recovery_kits.mirror.md.generation import GenerationMark
from recovery_kits.mirror.recording.record import Phase
from recovery_kits.mirror.replication.leg_policy import MemberStatus
from tests.kits.mirror.controller_harness import SPEC, healthy
from tests.kits.mirror.legs import DEVICES, MIB, DiskLeg
from tests.kits.mirror.recording_harness import DETACHED, RecordingWorld, WritableSession, with_mark
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import reporting_to_voters

ENDED = ["end recording", "remove nbd0"]


@pytest.fixture
def world(monkeypatch):
    return RecordingWorld(monkeypatch)


@asynccontextmanager
async def recorded(world):
    """Let the target of a healthy mirror fail, and run the block once its missed writes are recorded."""
    async with healthy(world):
        world.image, world.dead = None, True
        await world.run_steps(15)
        assert world.actions == ["record"]
        world.actions.clear()
        yield


@asynccontextmanager
async def catching_up(world):
    """Run the block when the returned target has replaced the recorder, but no copier has started."""
    async with recorded(world):
        world.image = DiskLeg().image()
        world.controller.retry_now()
        await world.run_steps(1)
        assert world.actions == ["switch"]
        world.actions.clear()
        yield


@on_virtual_loop
async def test_returned_target_may_take_over_only_after_it_has_all_recorded_blocks(world):
    """md reports the leg as in sync throughout, because the recorder acknowledges every write."""
    async with recorded(world):
        world.dead = False
        await world.run_steps(20)
        details = world.controller.details()
        assert (details["state"], details["address"], details["lag_bytes"]) == ("unreachable", "", 8 * MIB)
        assert (world.actions, world.may_take_over) == ([], False)

        world.image = DiskLeg().image()
        await world.run_steps(20)
        assert (world.actions, world.may_take_over) == (["switch", "copy"], False)
        world.recording.record.missing_bytes = 2 * MIB
        await world.run_steps(1)
        details = world.controller.details()
        assert (details["state"], details["address"]) == ("copying", "10.0.6.4")
        assert details["bytes_left"] <= 2 * MIB

        world.recording.record.phase = Phase.COMPLETE
        await world.run_steps(3)
        assert (world.actions, world.may_take_over) == (["switch", "copy", "complete"], True)


@pytest.mark.parametrize(
    ("situation", "actions"),
    [
        ("hung target", ["record"]),
        ("unsupported array", DETACHED),
        ("pause", DETACHED),
        ("full resync", DETACHED),
        ("failed write", DETACHED),
        ("bitmap in use", DETACHED),
    ],
)
@on_virtual_loop
async def test_hung_target_is_recorded_only_if_it_can_continue_where_it_left(world, situation, actions):
    async with healthy(world):
        world.image, world.waiting = None, 3
        await world.run_steps(3)
        match situation:
            case "unsupported array":
                world.recording.is_supported = False
            case "pause":
                world.controller.paused = True
            case "full resync":
                world.controller.request_resync(full=True)
            case "failed write":
                world.leg = {"slot": 1, "bad_blocks": True}
            case "bitmap in use":
                await world.context.add_lock.acquire()
        await world.run_steps(15)
        assert (world.actions, world.may_take_over) == (actions, False)


@on_virtual_loop
async def test_hung_target_is_not_recorded_while_another_replica_is_out_of_sync(monkeypatch):
    world = RecordingWorld(monkeypatch, replace(SPEC, fast_resync=True, peers={**SPEC.peers, "db-03": ()}))
    async with healthy(world):
        world.image, world.waiting = None, 3
        await world.run_steps(15)
        assert world.actions == DETACHED


@on_virtual_loop
async def test_absent_target_is_probed_once_per_second(world):
    async with recorded(world):
        world.probes = 0
        await world.run_steps(25)
        assert world.probes == 5


@on_virtual_loop
async def test_paused_target_catches_up_only_after_it_is_resumed(world):
    async with recorded(world):
        world.image, world.controller.paused = DiskLeg().image(), True
        await world.run_steps(20)
        assert world.actions == []
        world.controller.paused = False
        await world.run_steps(2)
        assert world.actions == ["switch", "copy"]


@on_virtual_loop
async def test_adopted_recording_writes_to_target_only_after_voters_have_excluded_it(world):
    world.recording.adopt(Phase.RECORDING)
    world.voters.open.clear()
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(20)
        assert (world.actions, world.voters.requested) == ([], [{"db-01"}])
        world.voters.open.set()
        await world.run_steps(3)
        assert world.actions == ["switch", "copy"]


@pytest.mark.parametrize(
    ("situation", "reason"),
    [
        ("changed disk", "has changed"),
        ("restored disk", "earlier state"),
        ("copied volume", "copy of another volume"),
        ("server needs flushes", "another kind of disk server"),
        ("older server", "another kind of disk server"),
    ],
)
@on_virtual_loop
async def test_target_that_returns_changed_does_not_get_just_the_recorded_blocks(
    world, monkeypatch, situation, reason
):
    async with recorded(world):
        world.image = DiskLeg().image()
        match situation:
            case "changed disk":
                world.recording.obstacle = "the target's disk has changed since it left"
            case "restored disk":
                mark = GenerationMark(DEVICES[0], 9, 9, confirmed=((DEVICES[1], 9),))
                image = with_mark(world.local_leg, mark)
                world.local_leg.image = lambda: image
            case "copied volume":
                monkeypatch.setattr(WritableSession, "description", f"sync {DEVICES[1]}")
            case "server needs flushes":
                world.sends_flushes = False
            case "older server":
                world.peer_sector_bytes = None
        await world.run_steps(10)
        assert world.actions[:3] == [*ENDED, "connect"]
        assert reason in world.recording.end_reason
        assert not world.may_take_over


@on_virtual_loop
async def test_unwritable_target_does_not_replace_the_recorder(world):
    async with recorded(world):
        world.image, world.disk_full = DiskLeg().image(), True
        await world.run_steps(20)
        assert world.actions == []
        assert "a test write to the target's disk failed" in world.controller.details()["why"]


@pytest.mark.parametrize("stage", [recorded, catching_up])
@on_virtual_loop
async def test_broken_recording_is_replaced_by_a_bitmap_resync(world, stage):
    async with stage(world):
        world.image, world.recording.problem = DiskLeg().image(), "another program has changed the array"
        await world.run_steps(3)
        assert world.actions == [*ENDED, "connect", "re-add nbd0"]


@pytest.mark.parametrize("stage", [recorded, catching_up])
@on_virtual_loop
async def test_request_for_full_resync_ends_the_recording(world, stage):
    async with stage(world):
        world.image = DiskLeg().image()
        world.controller.update(world.state())
        world.controller.request_resync(full=True)
        await world.run_steps(3)
        assert world.actions == [*ENDED, "connect", "add nbd0"]


@on_virtual_loop
async def test_full_resync_that_is_requested_just_after_the_switch_replaces_the_catch_up(world):
    async with catching_up(world):
        world.image = DiskLeg().image()
        world.controller.member = MemberStatus.ABSENT  # No poll has seen the switch yet.
        world.controller.request_resync(full=True)
        await world.run_steps(4)
        assert world.actions[-2:] == ["connect", "add nbd0"]


@on_virtual_loop
async def test_adopted_recording_ends_if_fast_resync_was_turned_off(monkeypatch):
    world = RecordingWorld(monkeypatch, SPEC)
    world.recording.adopt(Phase.RECORDING)
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(3)
        assert world.actions == [*ENDED, "connect", "re-add nbd0"]


@on_virtual_loop
async def test_copier_starts_only_when_the_target_responds(world):
    async with catching_up(world):
        world.waiting = 3
        world.controller.update(world.state())
        await world.run_steps(3)
        assert world.actions == []
        world.waiting, world.answered = 0, 3
        await world.run_steps(1)
        assert world.actions == ["copy"]


@pytest.mark.parametrize(("missing_bytes", "elapsed_ms"), [(0, 200), (MIB, 0)])
@on_virtual_loop
async def test_copy_has_a_status_even_if_it_is_empty_or_has_just_started(world, missing_bytes, elapsed_ms):
    async with catching_up(world):
        world.recording.record.missing_bytes = missing_bytes
        await world.run_steps(1)
        world.now += elapsed_ms
        world.controller.update(world.state())
        assert world.controller.details()["bytes_left"] == missing_bytes


@on_virtual_loop
async def test_leg_is_shown_as_waiting_until_the_recorder_acknowledges_writes(world):
    world.recording.adopt(Phase.STARTING)
    world.controller.update(world.state())
    assert world.controller.details()["state"] == "waiting"
