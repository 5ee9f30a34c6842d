"""Tests for the checks that decide whether, and how, `LegController` overwrites a target's disk."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from recovery_kits.mirror.md.blank_space import BlankSpace, with_note
from recovery_kits.mirror.md.generation import GenerationMark
from recovery_kits.mirror.md.superblock import as_new_leg
from tests.kits.mirror.controller_harness import SPEC, STEP_MS, healthy
from tests.kits.mirror.handover_harness import DETACHED, HandoverWorld, with_mark
from tests.kits.mirror.legs import DEVICES, MIB, DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import reporting_to_voters

FULL_RESYNC, BITMAP_RESYNC = ["connect", "add nbd0"], ["connect", "re-add nbd0"]
BLANK = bytes(MIB)


@pytest.fixture
def world(monkeypatch):
    """Return a mirror whose target is not attached."""
    world = HandoverWorld(monkeypatch, SPEC)
    world.leg = world.index = None
    return world


@pytest.fixture
def new_mirror(world):
    """Return a mirror that can seed a blank disk, and whose target has one."""
    first = DiskLeg(number=0, device=DEVICES[0], roles=[0, 0xFFFF], cleared=0, dirty=[3, 4])
    image = first.image()

    async def take_seed(disk_bytes):
        return image[:4096] + as_new_leg(image[4096:8192], 1, disk_bytes) + image[8192:]

    world.local_leg = SimpleNamespace(
        image=lambda: with_note(image, BlankSpace(first.created, unused_slots=1))
    )
    world.image, world.take_seed = BLANK, take_seed
    return world


async def attach(world):
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(3)
    return world.actions


@pytest.mark.parametrize(
    ("command", "actions"), [("", []), ("full-resync", FULL_RESYNC), ("force", FULL_RESYNC)]
)
@on_virtual_loop
async def test_restored_source_overwrites_a_newer_target_only_on_command(world, command, actions):
    world.image = with_mark(DiskLeg(), GenerationMark(DEVICES[1], 9, 9, confirmed=((DEVICES[0], 9),)))
    world.is_forced = command == "force"
    world.controller.request_resync(full=command == "full-resync")
    assert await attach(world) == actions
    assert ("was restored to an earlier state" in world.controller.details()["why"]) == (not command)


@pytest.mark.parametrize(
    "change", [{"cleared": 40}, {"chunk": 2 * 65_536}], ids=["renewed", "other chunk size"]
)
@on_virtual_loop
async def test_resync_that_was_planned_for_a_replaced_bitmap_does_not_start(world, change):
    async def replace_bitmap(_legs):
        world.local_leg = replace(world.local_leg, **change)

    world.set_raid_disks = replace_bitmap
    assert await attach(world) == []
    assert not world.may_take_over


@on_virtual_loop
async def test_blank_disk_of_new_mirror_gets_only_the_written_chunks(new_mirror):
    assert await attach(new_mirror) == BITMAP_RESYNC
    assert len(new_mirror.chunks) == 2


@pytest.mark.parametrize(
    ("target", "actions"),
    [
        ({"image": b"XFSB" * (MIB // 4)}, []),
        ({"peer_sector_bytes": 4_096}, []),
        ({"size_bytes": 32 * MIB}, []),
        ({"local_leg": DiskLeg(number=0, device=DEVICES[0])}, FULL_RESYNC),
    ],
    ids=["filesystem", "other sector size", "too small", "mirror is not new"],
)
@on_virtual_loop
async def test_unsuitable_disk_is_not_seeded(new_mirror, target, actions):
    vars(new_mirror).update(target)
    before = new_mirror.image
    assert await attach(new_mirror) == actions
    assert new_mirror.image == before


@on_virtual_loop
async def test_disk_is_not_seeded_for_a_requested_full_resync(new_mirror):
    new_mirror.controller.request_resync(full=True)
    assert await attach(new_mirror) == FULL_RESYNC
    assert new_mirror.image == BLANK


@on_virtual_loop
async def test_full_resync_that_is_requested_during_an_attach_follows_it(world):
    async def request_once(_count):
        if "add nbd0" not in world.actions and not world.controller.full_resync_requested:
            world.controller.request_resync(full=True)

    world.set_raid_disks = request_once
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(10)
    assert world.actions == [*BITMAP_RESYNC, *DETACHED, *FULL_RESYNC]
    assert not world.controller.full_resync_requested


@on_virtual_loop
async def test_slow_test_write_does_not_keep_out_a_target_that_was_never_dropped(world):
    world.write_ms = SPEC.slow_after_ms
    assert await attach(world) == BITMAP_RESYNC


@pytest.mark.parametrize(
    ("absence_ms", "write_ms", "actions"),
    [(30_000, 499, BITMAP_RESYNC), (30_000, 500, []), (300_000, 500, BITMAP_RESYNC)],
    ids=["fast again", "still slow", "quarantine is over"],
)
@on_virtual_loop
async def test_dropped_slow_target_returns_early_only_after_a_fast_test_write(
    monkeypatch, absence_ms, write_ms, actions
):
    world = HandoverWorld(monkeypatch, replace(SPEC, drops_slow=True))
    async with healthy(world):
        for _ in range(60):
            world.answered, world.busy_ms = world.answered + 1, world.busy_ms + 4 * STEP_MS
            await world.run_steps(1)
        assert world.actions == DETACHED
        world.now, world.write_ms = world.now + absence_ms, write_ms
        await world.run_steps(2)
        assert world.actions[3:] == actions
        assert world.controller.details()["state"] == ("copying" if actions else "slow")
