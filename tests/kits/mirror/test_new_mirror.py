"""Tests for seeding a blank disk of a new mirror, and for equalizing the unused space afterwards."""

import asyncio
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from recovery_kits.mirror.md.blank_space import BlankSpace, with_note
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import read_leg
from recovery_kits.mirror.md.rejoin import chunks_to_resync
from recovery_kits.mirror.md.superblock import as_new_leg
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.replication import equalizer
from tests.kits.mirror.controller_harness import SPEC, World
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.kits.mirror.legs import DEVICES, MIB, DiskLeg, Image
from tests.kits.mirror.voters import reporting_to_voters
from tests.support.waiting import on_loop

FIRST = DiskLeg(number=0, device=DEVICES[0], roles=[0, 0xFFFF], cleared=0, dirty=[3, 4])
NEW = BlankSpace(FIRST.created, unused_slots=1)


@pytest.mark.parametrize(
    ("leg", "note", "can_seed"),
    [
        (FIRST, NEW, True),
        (FIRST, None, False),
        (FIRST, replace(NEW, unused_slots=0), False),
        (FIRST, replace(NEW, unused_slots=2), False),
        (replace(FIRST, cleared=39), NEW, False),
        (replace(FIRST, created=1), NEW, False),
        (replace(FIRST, features=9), NEW, False),
    ],
    ids=["new", "no note", "slot used", "fewer slots", "bitmap replaced", "recreated", "bad blocks"],
)
@on_loop
async def test_disk_is_seeded_only_while_bitmap_has_every_write(leg, note, can_seed):
    assert (await read_leg(Image(with_note(leg.image(), note)))).can_seed is can_seed


@on_loop
async def test_seeded_leg_is_incomplete_and_needs_only_written_chunks():
    image = FIRST.image()
    seed = image[:4096] + as_new_leg(image[4096:8192], 1, 100 * MIB) + image[8192:]
    first, seeded = await read_leg(Image(image)), await read_leg(Image(seed))
    assert (seeded.superblock.slot, seeded.superblock.is_recovering) == (1, True)
    assert seeded.superblock.write_mostly
    assert chunks_to_resync(first, seeded) == Chunks(((3, 4),))


@on_loop
async def test_interrupted_attachment_passes_its_seed_on_until_md_has_used_it(monkeypatch):
    world, image, is_taken = World(monkeypatch), FIRST.image(), asyncio.Event()
    world.leg = world.index = None
    world.image, notes = bytes(len(image)), [NEW]
    world.local_leg = SimpleNamespace(image=lambda: with_note(image, notes[-1]))

    async def take_seed(disk_bytes):
        notes.append(replace(NEW, unused_slots=0))
        is_taken.set()
        await asyncio.sleep(0)
        return image[:4096] + as_new_leg(image[4096:8192], 1, disk_bytes) + image[8192:]

    world.take_seed = take_seed
    async with reporting_to_voters(world.in_sync_set):
        attempt = asyncio.create_task(world.run_steps(10))
        await is_taken.wait()
        attempt.cancel()
        await world.run_steps(10)
        assert (world.actions, world.chunks) == (["connect", "re-add nbd0"], Chunks(((3, 4),)))
        world.leg = world.index = None  # The disk is blank again.
        await world.run_steps(10)
        assert world.actions[2:] == ["connect", "add nbd0"]


class Mirror:
    """An `Equalizer` with a fake array, and the notes on that array's legs."""

    def __init__(self, monkeypatch, note=NEW, mode="sync", limit=0):
        self.notes = {"/dev/sdx": note}
        monkeypatch.setattr(equalizer, "write_note", self.notes.__setitem__)
        self.array = AsyncMock(needs_sweep=False)
        self.leg = SimpleNamespace(
            is_responsive=True, has_long_backlog=False, link=SimpleNamespace(device="nbd0")
        )
        self.may_run = True
        context = SimpleNamespace(
            spec=replace(SPEC, mode=mode),
            array=self.array,
            read_local=AsyncMock(side_effect=lambda: SimpleNamespace(blank_space=self.notes["/dev/sdx"])),
            are_all_responsive=lambda: self.leg.is_responsive,
            add_lock=asyncio.Lock(),
            clock_ms=count(step=1_000).__next__,
            log=lambda _line: None,
        )
        self.equalizer = equalizer.Equalizer(
            context,
            [self.leg],
            lambda: self.may_run,
            lambda _size: 64 * MIB,
            apply_limit=AsyncMock(),
            resync_limit=lambda: limit,
        )

    async def poll(self, **state):
        members = (member("sdx"), member("nbd0", slot=1, write_mostly=True))
        self.array.state.return_value = replace(
            RUNNING,
            **{"degraded": 0, "members": members, "chunk_bytes": 2 * MIB, "size_bytes": 2_047 * MIB, **state},
        )
        await self.equalizer._advance()


@on_loop
async def test_pass_is_throttled_and_recorded_on_every_leg_until_it_reaches_the_end(monkeypatch):
    mirror = Mirror(monkeypatch)
    await mirror.poll(degraded=1)
    mirror.array.check_from.assert_not_called()
    await mirror.poll()
    mirror.array.renew_bitmap.assert_awaited_once_with(64 * MIB)
    assert mirror.equalizer.default_limit
    await mirror.poll(sync_action="check", sync_done_bytes=5 * MIB + 512)
    assert mirror.notes == dict.fromkeys(("/dev/sdx", "/dev/nbd0"), BlankSpace(FIRST.created, 5 * MIB))
    mirror.array.has_reached_end.return_value = False
    await mirror.poll(last_sync_action="check")
    await mirror.poll(last_sync_action="check")
    mirror.array.check_from.assert_awaited_with(5 * MIB)
    mirror.array.has_reached_end.return_value = True
    await mirror.poll(last_sync_action="check")
    await mirror.poll()
    assert set(mirror.notes.values()) == {None}
    assert (mirror.equalizer.is_complete, mirror.equalizer.default_limit) == (True, 0)
    mirror.array.renew_bitmap.assert_awaited_once()


@on_loop
async def test_pass_that_lost_a_leg_does_not_count(monkeypatch):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    await mirror.poll(sync_action="check", sync_done_bytes=5 * MIB, degraded=1)
    await mirror.poll(last_sync_action="check", degraded=1)
    assert not mirror.equalizer.default_limit
    await mirror.poll(last_sync_action="check")
    assert set(mirror.notes.values()) == {BlankSpace(FIRST.created)}


@pytest.mark.parametrize("is_responsive", [True, False])
@on_loop
async def test_pass_yields_to_shutdown_of_target_unless_that_would_block(monkeypatch, is_responsive):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    mirror.may_run = False
    mirror.leg.is_responsive = is_responsive
    await mirror.poll(sync_action="check")
    assert mirror.array.interrupt_repair.called is is_responsive


@on_loop
async def test_pass_starts_only_after_a_due_sweep(monkeypatch):
    monkeypatch.setattr("os.uname", lambda: SimpleNamespace(release="6.12.0"))
    mirror = Mirror(monkeypatch)
    mirror.array.needs_sweep = True
    await mirror.poll()
    mirror.array.check_from.assert_not_called()


@pytest.mark.parametrize(
    ("mode", "limit", "start_mib", "chunks"),
    [
        ("sync", 0, 5, range(2, 130)),
        ("sync", 1, 5, range(2, 3)),
        ("sync", 900 * MIB, 5, range(2, 514)),
        ("async", 0, 5, range(2, 18)),
        ("sync", 0, 2_040, range(1_020, 1_024)),
    ],
)
@on_loop
async def test_difference_is_copied_by_a_bounded_sweep(monkeypatch, mode, limit, start_mib, chunks):
    mirror = Mirror(monkeypatch, BlankSpace(FIRST.created, start_mib * MIB), mode, limit)
    await mirror.poll()
    await mirror.poll(sync_action="check", sync_done_bytes=2_045 * MIB, mismatch_bytes=512)
    mirror.array.start_sweep.assert_awaited_once_with(chunks)
    mirror.array.repair_from.assert_not_called()


@on_loop
async def test_only_completed_steps_count_and_comparison_continues_after_a_gibibyte(monkeypatch):
    mirror = Mirror(monkeypatch, BlankSpace(FIRST.created, 2 * MIB))
    await mirror.poll()
    await mirror.poll(last_sync_action="check", mismatch_bytes=512)
    await mirror.poll(sync_action="sweep", sync_done_bytes=2_000 * MIB)
    mirror.array.has_swept.return_value = False
    await mirror.poll()
    assert mirror.notes["/dev/sdx"].equal_bytes == 2 * MIB
    mirror.array.has_swept.return_value = True
    for _ in range(4):
        await mirror.poll()
    mirror.array.check_from.assert_awaited_with(1_026 * MIB)


@on_loop
async def test_next_step_waits_for_backlog_of_async_target(monkeypatch):
    mirror = Mirror(monkeypatch, mode="async")
    await mirror.poll()
    await mirror.poll(sync_action="check", mismatch_bytes=512)
    for is_long, steps in ((True, 1), (False, 2)):
        mirror.leg.has_long_backlog = is_long
        await mirror.poll()
        assert mirror.array.start_sweep.await_count == steps


@on_loop
async def test_pause_stops_the_step(monkeypatch):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    await mirror.poll(sync_action="check", mismatch_bytes=512)
    async with mirror.equalizer.paused():
        mirror.array.stop_sweep.assert_awaited_once()
        assert not mirror.equalizer.default_limit


@pytest.mark.parametrize("action", ["repair", "check"])
@on_loop
async def test_pass_of_previous_agent_is_interrupted_and_does_not_count(monkeypatch, action):
    mirror = Mirror(monkeypatch)
    await mirror.poll(sync_action=action, sync_done_bytes=5 * MIB)
    mirror.array.interrupt_repair.assert_awaited_once()
    assert mirror.notes == {"/dev/sdx": NEW}


@pytest.mark.parametrize("action", ["recover", "resync"])
@on_loop
async def test_resync_that_has_replaced_the_pass_is_not_interrupted(monkeypatch, action):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    await mirror.poll(sync_action=action, degraded=1)
    mirror.array.interrupt_repair.assert_not_called()
    assert not mirror.equalizer.default_limit


@pytest.mark.parametrize("may_run", [True, False])
@pytest.mark.parametrize("action", ["frozen", "sweep"])
@on_loop
async def test_array_that_another_job_uses_is_left_alone(monkeypatch, action, may_run):
    mirror = Mirror(monkeypatch)
    mirror.may_run = may_run
    await mirror.poll(sync_action=action)
    assert [call[0] for call in mirror.array.method_calls] == ["state"]


@on_loop
async def test_detached_leg_does_not_keep_the_pass_from_being_interrupted(monkeypatch):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    mirror.leg.is_responsive, mirror.leg.link.device = False, ""
    await mirror.poll(sync_action="check", degraded=1)
    mirror.array.interrupt_repair.assert_awaited_once()


@on_loop
async def test_end_of_another_pass_does_not_mark_the_legs_as_identical(monkeypatch):
    mirror = Mirror(monkeypatch)
    await mirror.poll()
    mirror.array.has_reached_end.return_value = True
    await mirror.poll(last_sync_action="recover")
    assert set(mirror.notes.values()) == {BlankSpace(FIRST.created)}


@pytest.mark.parametrize("chunk_bytes", [64 * MIB, 128 * MIB])
@on_loop
async def test_bitmap_with_large_enough_chunks_is_not_replaced(monkeypatch, chunk_bytes):
    mirror = Mirror(monkeypatch)
    await mirror.poll(chunk_bytes=chunk_bytes)
    mirror.array.renew_bitmap.assert_not_called()
    mirror.array.check_from.assert_awaited_once()


@on_loop
async def test_difference_is_compared_again_while_the_array_has_no_bitmap(monkeypatch):
    mirror = Mirror(monkeypatch, BlankSpace(FIRST.created, 2 * MIB))
    await mirror.poll(chunk_bytes=0)
    await mirror.poll(sync_action="check", mismatch_bytes=512, chunk_bytes=0)
    mirror.array.start_sweep.assert_not_called()
    assert mirror.notes["/dev/sdx"].equal_bytes == 2 * MIB


@on_loop
async def test_slow_leg_lowers_the_limit_even_if_the_note_cannot_be_written(monkeypatch):
    mirror = Mirror(monkeypatch)
    readings = iter([IoCounters()] * 2 + [IoCounters(completed=16, waited_ms=32_000)] * 2)
    monkeypatch.setattr(equalizer, "read_io_counters", lambda _name: next(readings))
    await mirror.poll()
    await mirror.poll(sync_action="check")
    limits = []
    mirror.equalizer._apply_limit.side_effect = lambda: limits.append(mirror.equalizer.default_limit)
    monkeypatch.setattr(equalizer, "write_note", Mock(side_effect=TimeoutError))
    with pytest.raises(TimeoutError):
        await mirror.poll(sync_action="check", sync_done_bytes=5 * MIB)
    assert limits == [MIB // 4]
