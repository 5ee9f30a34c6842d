"""Tests that parse leg metadata recorded from real md arrays (see data/README.md)."""

import asyncio
import gzip
from pathlib import Path

import pytest

from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.rejoin import chunks_to_resync
from recovery_kits.mirror.md.resume import uncopied_chunks
from recovery_kits.mirror.md.superblock import Feature, NoLeg, NoLegKind
from tests.kits.mirror.legs import Image

DATA = Path(__file__).parent / "data"


def image(name: str) -> bytes:
    """Return the first 12 KiB of the recorded leg `name`."""
    return gzip.decompress((DATA / f"{name}.gz").read_bytes())


def recorded(name: str) -> Leg:
    """Parse the recorded leg `name`."""
    leg = asyncio.run(read_leg(Image(image(name))))
    assert isinstance(leg, Leg)
    return leg


def test_read_leg_parses_metadata_written_by_md() -> None:
    leg = recorded("old-source")
    assert leg.superblock.array_uuid == array_uuid("lab", "mirror-r0")
    assert (leg.superblock.name, leg.superblock.slot, leg.superblock.number) == ("r0", 0, 0)
    assert leg.superblock.size_bytes == 47 << 20
    assert leg.superblock.bitmap_space_bytes == 4096
    assert leg.bitmap is not None
    assert leg.bitmap.dirty == Chunks(((10, 29),))


def test_diverged_legs_resync_union_of_both_bitmaps() -> None:
    old, new = recorded("old-source"), recorded("new-source")
    assert new.superblock.device_in_slot(old.superblock.slot) is None
    assert chunks_to_resync(new, old) == chunks_to_resync(old, new) == Chunks(((10, 34), (200, 204)))


def test_interrupted_full_resync_resumes_from_recorded_checkpoint() -> None:
    leg = recorded("mid-copy")
    assert leg.superblock.is_recovering
    assert Feature.RECOVERY_BITMAP not in leg.superblock.features
    assert uncopied_chunks(leg) == Chunks((((leg.superblock.recovered_bytes or 0) >> 16, 751),))


@pytest.mark.parametrize("at", [4096 + 8, 4096 + 100, 4096 + 200, 4096 + 256])
def test_superblock_checksum_detects_flipped_bit(at: int) -> None:
    damaged = bytearray(image("old-source"))
    damaged[at] ^= 1
    found = asyncio.run(read_leg(Image(bytes(damaged))))
    assert isinstance(found, NoLeg)
    assert found.kind is NoLegKind.DAMAGED


def test_bitmap_in_the_block_of_the_superblock_is_read() -> None:
    old, new = recorded("old-source-6.18.15"), recorded("new-source-6.18.15")
    assert old.superblock.bitmap_at_bytes == new.superblock.bitmap_at_bytes == 4096 + 1024
    assert chunks_to_resync(new, old) == Chunks(((10, 34), (200, 204)))
