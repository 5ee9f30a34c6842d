"""Tests of the mark that makes a new source distrust its bitmap for one absent leg."""

import asyncio
import struct
from dataclasses import replace
from typing import Any

import pytest

from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.rejoin import FullResync, chunks_to_resync
from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT
from tests.kits.mirror.legs import DEVICES, DiskLeg, Image

FIRST, ABSENT, THIRD = (DiskLeg(number=n, device=DEVICES[n], roles=[0, 1, 2], raid_disks=3) for n in range(3))


def parse(image: bytes) -> Leg:
    leg = asyncio.run(read_leg(Image(image)))
    assert isinstance(leg, Leg)
    return leg


@pytest.fixture
def marked() -> bytes:
    """Provide the third leg with the mark that releases 0.4.0 to 0.7.0 write for the absent one."""
    mark = b"KAGEMUSHA-GAP 1\n" + THIRD.device.bytes + struct.pack("<QQ", ABSENT.number, THIRD.events)
    image = THIRD.image()
    return image[: SUPERBLOCK_AT - SECTOR] + mark.ljust(SECTOR, b"\0") + image[SUPERBLOCK_AT:]


def test_mark_requires_full_resync_only_between_its_leg_and_the_absent_one(marked: bytes) -> None:
    third, absent = parse(marked), parse(ABSENT.image())
    assert isinstance(chunks_to_resync(third, absent), FullResync)
    assert isinstance(chunks_to_resync(absent, third), FullResync)
    assert not isinstance(chunks_to_resync(third, parse(FIRST.image())), FullResync)


@pytest.mark.parametrize(
    ("change", "slot"), [({"cleared": 42}, 1), ({"cleared": 43}, None), ({"device": DEVICES[0]}, None)]
)
def test_mark_expires_with_its_leg_or_bitmap(marked: bytes, change: dict[str, Any], slot: int | None) -> None:
    later = replace(THIRD, events=50, bitmap_events=50, **change).image()
    assert parse(marked[:SUPERBLOCK_AT] + later[SUPERBLOCK_AT:]).gap_slot == slot
