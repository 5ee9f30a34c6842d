"""Tests for the source's checks of a target's disk before a resync and before a reconnect."""

import asyncio
from uuid import UUID

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.recognition import LegRefusedError, leg_mismatch, plan_resync
from recovery_kits.mirror.md.rejoin import FullResync
from recovery_kits.mirror.md.superblock import NoLeg
from tests.kits.mirror.legs import DEVICES, FAULTY, DiskLeg, Image

OTHER = UUID(int=7)


def parse_leg(disk: DiskLeg) -> Leg | NoLeg:
    return asyncio.run(read_leg(Image(disk.image())))


def running() -> Leg:
    leg = parse_leg(DiskLeg(number=0, device=DEVICES[0], dirty=(3,)))
    assert isinstance(leg, Leg)
    return leg


def test_own_leg_resyncs_dirty_chunks_of_both_bitmaps() -> None:
    assert plan_resync(running(), parse_leg(DiskLeg(dirty=(9,))), "sync ") == Chunks.from_ranges(
        [(3, 3), (9, 9)]
    )


def test_blank_disk_gets_full_resync() -> None:
    blank = asyncio.run(read_leg(Image(bytes(1 << 20))))
    assert isinstance(plan_resync(running(), blank, "sync "), FullResync)


def test_former_source_with_unsent_writes_gets_full_resync() -> None:
    leg = parse_leg(DiskLeg())
    assert isinstance(leg, Leg)
    what = plan_resync(running(), leg, f"async {leg.superblock.device_uuid}")
    assert isinstance(what, FullResync)
    assert "the unsent writes are lost" in what.reason
    # The unsent writes were on a different leg.
    assert plan_resync(running(), leg, f"async {OTHER}") == Chunks.from_ranges([(3, 3)])


@pytest.mark.parametrize(
    "image", [b"XFSB" * (1 << 18), DiskLeg(array=OTHER).image(), DiskLeg(level=5).image()]
)
def test_disk_with_foreign_content_is_refused(image: bytes) -> None:
    strange = asyncio.run(read_leg(Image(image)))
    with pytest.raises(LegRefusedError):
        plan_resync(running(), strange, "sync ")


def test_reconnect_accepts_unchanged_leg() -> None:
    assert leg_mismatch(running(), parse_leg(DiskLeg()), slot=1) == ""
    # A superblock update is still in flight.
    assert leg_mismatch(running(), parse_leg(DiskLeg(events=39)), slot=1) == ""


@pytest.mark.parametrize(
    ("disk", "why"),
    [
        (DiskLeg(array=OTHER), "a different disk"),
        (DiskLeg(roles=[1, 0]), "a different disk"),
        (DiskLeg(roles=[FAULTY, 1]), "used without"),
        (DiskLeg(events=30), "the target's replica has diverged"),
        (DiskLeg(events=50), "the target's replica has diverged"),
    ],
)
def test_reconnect_rejects_leg_that_changed_while_disconnected(disk: DiskLeg, why: str) -> None:
    assert why in leg_mismatch(running(), parse_leg(disk), slot=1)
    assert "no longer holds a leg" in leg_mismatch(
        running(), asyncio.run(read_leg(Image(bytes(1 << 20)))), slot=1
    )
