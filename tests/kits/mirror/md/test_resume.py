"""Tests for marking an interrupted full resync as resumable."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from recovery_kits.mirror.md import resume
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from tests.kits.mirror.legs import DiskLeg, Image

PARTIAL = DiskLeg(features=1 | 2, recovery_offset=600 * 128 + 5, dirty=(3,))


def parse(image: bytes) -> Leg:
    leg = asyncio.run(read_leg(Image(image)))
    assert isinstance(leg, Leg)
    return leg


@pytest.fixture(params=[8, 2])
def images(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that holds the disk's initial content and receives its content after each write."""
    images = [replace(PARTIAL, bitmap_sector=request.param).image()]

    def write(_device: Path, offset: int, data: bytes) -> None:
        images.append(images[-1][:offset] + data + images[-1][offset + len(data) :])

    monkeypatch.setattr(resume, "_write_durably", write)
    monkeypatch.setattr(resume, "read_direct", lambda _device, at, length: images[-1][at : at + length])
    return images


def test_mark_resumable_preserves_uncopied_chunks_after_every_write(images: list[bytes]) -> None:
    resume.mark_resumable(Path("nbd0"), parse(images[0]))
    legs = [parse(image) for image in images]
    assert [leg.superblock.is_in_full_resync for leg in legs] == [True, True, False]
    for leg in legs:
        assert leg.superblock.is_recovering
        assert leg.bitmap is not None
        assert leg.bitmap.dirty | resume.uncopied_chunks(leg) == Chunks(((3, 3), (600, 1023)))


def test_leg_that_changed_since_it_was_read_is_not_written(images: list[bytes]) -> None:
    with pytest.raises(OSError, match="has changed since it was read"):
        resume.mark_resumable(Path("nbd0"), parse(DiskLeg(features=1 | 2, events=39).image()))
    assert len(images) == 1
