"""Tests that `read_leg` returns a `Leg` or a `NoLeg` for any content of a device, and never raises."""

import asyncio
import struct
from dataclasses import replace
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.superblock import NoLeg, NoLegKind, superblock_checksum
from tests.kits.mirror.legs import ARRAY, FAULTY, MIB, SPARE, DiskLeg, Image


def read(content: bytes) -> Leg | NoLeg:
    """Parse `content` with `read_leg`."""
    return asyncio.run(read_leg(Image(content)))


def leg_of(disk: DiskLeg) -> Leg:
    """Parse the image of `disk`, and assert that the result is a leg."""
    leg = read(disk.image())
    assert isinstance(leg, Leg)
    return leg


def test_read_leg_parses_superblock_and_bitmap() -> None:
    leg = leg_of(DiskLeg(device_flags=1, dirty=[0, 3, 4, 1023]))
    assert leg.bitmap is not None
    assert leg.bitmap.dirty == Chunks(((0, 0), (3, 4), (1023, 1023)))
    assert (leg.bitmap.header.chunks, leg.bitmap.header.events_cleared) == (1024, 38)
    assert leg.superblock.array_uuid == ARRAY
    assert leg.superblock.name == "db-01:mirror-r0"
    assert leg.superblock.size_bytes == 64 * MIB
    assert leg.superblock.write_mostly
    assert (leg.superblock.number, leg.superblock.slot, leg.superblock.roles) == (1, 1, (0, 1))
    assert not leg.superblock.is_recovering


def test_superblock_reports_unfinished_resync_and_offset() -> None:
    superblock = leg_of(DiskLeg(features=1 | 2, recovery_offset=2048)).superblock
    assert superblock.is_recovering
    assert superblock.recovered_bytes == MIB


@pytest.mark.parametrize(("role", "faulty"), [(FAULTY, True), (SPARE, False)])
def test_faulty_or_spare_leg_has_no_slot(role: int, faulty: bool) -> None:
    superblock = leg_of(DiskLeg(roles=[0, role])).superblock
    assert (superblock.slot, superblock.faulty) == (None, faulty)


def test_device_number_beyond_role_table_has_no_slot() -> None:
    assert leg_of(DiskLeg(number=2)).superblock.slot is None


@pytest.mark.parametrize(
    ("disk", "why"),
    [
        (DiskLeg(features=0), "the leg has no bitmap"),
        (DiskLeg(bitmap_uuid=UUID(int=1)), f"the bitmap belongs to another array, {UUID(int=1)}"),
        (
            DiskLeg(bitmap_events=38),
            "the bitmap is out of date: its event counter is 38, the superblock's is 40",
        ),
        (DiskLeg(bitmap_state=2), "md has marked the bitmap as out of date"),
        (DiskLeg(bitmap_state=4), "md has recorded a write error on the bitmap"),
        (
            DiskLeg(bitmap_size_sectors=8),
            f"the bitmap covers 4096 bytes, but the leg's data size is {64 * MIB} bytes",
        ),
        (DiskLeg(chunk=65536 * 3), "the bitmap has an invalid chunk size of 196608 bytes"),
    ],
)
def test_bitmap_that_md_would_reject_is_none(disk: DiskLeg, why: str) -> None:
    leg = leg_of(disk)
    assert (leg.bitmap, leg.problem) == (None, why)


@pytest.mark.parametrize(
    ("disk", "accepted"),
    [
        (DiskLeg(), True),
        (DiskLeg(raid_disks=3, roles=[0, 1, FAULTY, 2]), True),
        (DiskLeg(roles=[FAULTY, 1]), False),
        (DiskLeg(raid_disks=3), False),
        (DiskLeg(roles=[0, SPARE, 1]), False),
        (DiskLeg(features=1 | 2), False),
        (DiskLeg(bitmap_state=2), False),
    ],
)
def test_bitmap_one_event_behind_is_accepted_only_in_complete_array(disk: DiskLeg, accepted: bool) -> None:
    assert (leg_of(replace(disk, bitmap_events=disk.events - 1)).bitmap is not None) is accepted


def test_bitmap_extending_into_data_area_is_not_read() -> None:
    image = bytearray(MIB)
    image[4096:8192] = DiskLeg(size_sectors=1 << 40).superblock()
    image[8192:8448] = DiskLeg(bitmap_size_sectors=1 << 40, chunk=4096).bitmap()[:256]
    disk = Image(bytes(image))
    leg = asyncio.run(read_leg(disk))
    assert isinstance(leg, Leg)
    assert leg.problem == "the bitmap overlaps the data area of the leg"
    assert disk.bytes_read <= 3 * 4096


def test_bitmap_truncated_by_end_of_device_is_none() -> None:
    big = DiskLeg(size_sectors=4 << 30 >> 9, chunk=4096)
    leg = read(big.image()[: 8192 + 8192])
    assert isinstance(leg, Leg)
    assert leg.problem == "the bitmap extends past the end of the device"


class ChangingLeg:
    """A leg of a running array whose bitmap is rewritten between two reads."""

    def __init__(self, *disks: DiskLeg) -> None:
        self._disks = [Image(disk.image()) for disk in disks]

    async def __call__(self, offset: int, length: int) -> bytes:
        """Read from the current image, and switch to the next image after each read of the bitmap's
        header.
        """
        disk = self._disks[0]
        if offset == 8192 and len(self._disks) > 1:
            self._disks.pop(0)
        return await disk(offset, length)


def test_bitmap_updated_during_read_returns_latest_content() -> None:
    leg = asyncio.run(read_leg(ChangingLeg(DiskLeg(), DiskLeg(cleared=40, dirty=[7]))))
    assert isinstance(leg, Leg)
    assert leg.bitmap is not None
    assert (leg.bitmap.header.events_cleared, leg.bitmap.dirty) == (40, Chunks(((7, 7),)))


def test_bitmap_recreated_during_read_is_none() -> None:
    leg = asyncio.run(read_leg(ChangingLeg(DiskLeg(), DiskLeg(chunk=131072))))
    assert isinstance(leg, Leg)
    assert (leg.bitmap, leg.problem) == (
        None,
        "cannot read the write-intent bitmap: it was recreated during the read",
    )


@pytest.mark.parametrize(
    ("at", "value", "what"),
    [
        (0, b"XFSB", NoLegKind.FOREIGN),
        (4, struct.pack("<I", 0), NoLegKind.FOREIGN),
        (200, b"\xff", NoLegKind.DAMAGED),  # Changing the event counter invalidates the checksum.
        (220, struct.pack("<I", 1 << 31), NoLegKind.DAMAGED),
    ],
)
def test_invalid_superblock_is_classified_as_foreign_or_damaged(
    at: int, value: bytes, what: NoLegKind
) -> None:
    image = bytearray(DiskLeg().image())
    image[4096 + at : 4096 + at + len(value)] = value
    found = read(bytes(image))
    assert isinstance(found, NoLeg)
    assert found.kind is what


@pytest.mark.parametrize("level", [0, 5, 10])
def test_other_raid_level_is_foreign(level: int) -> None:
    found = read(DiskLeg(level=level).image())
    assert isinstance(found, NoLeg)
    assert found.kind is NoLegKind.FOREIGN


def test_zeroes_are_blank_and_a_short_device_is_damaged() -> None:
    assert read(bytes(MIB)) == NoLeg(NoLegKind.BLANK, "there is no md superblock")
    short = read(DiskLeg().image()[:6000])
    assert isinstance(short, NoLeg)
    assert short.kind is NoLegKind.DAMAGED


@given(st.binary(max_size=4096), st.integers(4096, 12000))
def test_read_leg_never_raises_on_arbitrary_bytes(junk: bytes, at: int) -> None:
    image = bytearray(DiskLeg(dirty=range(7)).image())
    image[at : at + len(junk)] = junk
    found = read(bytes(image))
    if isinstance(found, Leg) and found.bitmap is not None:
        assert all(last < found.bitmap.header.chunks for _, last in found.bitmap.dirty.ranges)


@given(st.binary(min_size=200, max_size=256))
def test_read_leg_never_raises_on_arbitrary_fields_with_valid_checksum(junk: bytes) -> None:
    image = bytearray(DiskLeg().image())
    image[4104 : 4104 + len(junk)] = junk
    count = min(struct.unpack_from("<I", image, 4096 + 220)[0], 1920)
    struct.pack_into("<I", image, 4096 + 220, count)
    struct.pack_into("<I", image, 4096 + 216, superblock_checksum(bytes(image[4096:8192]), count))
    assert isinstance(read(bytes(image)), Leg | NoLeg)


@pytest.mark.parametrize("sector", [1, 2, 7, 8, 9])
def test_bitmap_of_several_blocks_is_read_at_any_sector(sector: int) -> None:
    leg = leg_of(DiskLeg(bitmap_sector=sector, size_sectors=65_536 * 128, dirty=(0, 65_535)))
    assert leg.bitmap is not None, leg.problem
    assert leg.bitmap.dirty == Chunks(((0, 0), (65_535, 65_535)))
