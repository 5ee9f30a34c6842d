"""Tests for the layout and label of a converted disk, and for the parsers of filesystem superblocks."""

import subprocess
import zlib
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recovery_kits.mirror.convert.filesystems import Filesystem, UnsupportedFilesystemError, parse_filesystem
from recovery_kits.mirror.convert.layout import BLOCK, LABEL_OFFSETS, MIB, LabelError, Layout, parse_label
from recovery_kits.mirror.disk import DiskContent
from tests.kits.mirror.converted_images import (
    FILESYSTEM_BYTES,
    converted_image,
    filesystem_image,
    first_leg,
    layout_of,
)
from tests.kits.mirror.disk_images import RANDOM, XFS_AND_DOS, inspect, without_superblock
from tests.kits.mirror.legs import DEVICES, DiskLeg
from tests.support.capabilities import needs, program
from tests.support.waiting import on_loop

LAYOUTS = st.builds(
    Layout,
    label_offset=st.sampled_from(LABEL_OFFSETS),
    filesystem_end=st.integers(2, 64 << 20).map(lambda count: count * MIB),
    header_bytes=st.integers(1, 128).map(lambda count: count * MIB),
)
HEAD = RANDOM[:BLOCK]


@given(LAYOUTS, st.integers(0, 1 << 32))
def test_segments_cover_disk_after_first_mib_exactly_once(layout: Layout, spare_sectors: int) -> None:
    disk_bytes = layout.min_disk_bytes + 512 * spare_sectors
    segments = layout.segments(disk_bytes)
    assert all(segment.length > 0 for segment in segments)
    for starts, first, last in (
        ([(segment.leg_offset, segment.length) for segment in segments], 0, disk_bytes - MIB),
        (sorted((segment.disk_offset, segment.length) for segment in segments), MIB, disk_bytes),
    ):
        assert (starts[0][0], sum(starts[-1])) == (first, last)
        assert all(sum(previous) == following[0] for previous, following in pairwise(starts))


@given(LAYOUTS, st.integers(0, 1 << 32), st.integers(1, 1 << 32))
def test_enlarging_the_disk_moves_no_segment(layout: Layout, spare_sectors: int, more_sectors: int) -> None:
    disk_bytes = layout.min_disk_bytes + 512 * spare_sectors
    before, after = layout.segments(disk_bytes), layout.segments(disk_bytes + 512 * more_sectors)
    for old, new in zip(before, after[: len(before)], strict=True):
        assert (old.leg_offset, old.disk_offset) == (new.leg_offset, new.disk_offset)


@given(LAYOUTS)
def test_label_changes_one_sector_and_reads_back(layout: Layout) -> None:
    labelled, at = layout.with_label(HEAD), layout.label_offset
    assert parse_label(labelled) == layout
    assert (labelled[:at], labelled[at + 512 :]) == (HEAD[:at], HEAD[at + 512 :])


@given(LAYOUTS, st.integers(0, 63), st.integers(1, 255))
def test_damaged_label_never_gives_another_layout(layout: Layout, position: int, flipped: int) -> None:
    head = bytearray(layout.with_label(HEAD))
    head[layout.label_offset + position] ^= flipped
    with suppress(LabelError):
        assert parse_label(bytes(head)) in {None, layout}


def label(text: bytes) -> bytes:
    return (b"%s %08x\n" % (text, zlib.crc32(text))).ljust(BLOCK, b"\0")


def test_label_has_the_documented_format() -> None:
    assert layout_of("xfs").with_label(bytes(BLOCK)) == label(b"KAGEMUSHA-CONVERTED 1 6144 2048")


@pytest.mark.parametrize("fields", [b"2 6144 2048", b"1 2048 2048", b"1 6145 2048", b"1 6144 0", b"1 6144"])
def test_label_with_unknown_version_or_impossible_sizes_is_an_error(fields: bytes) -> None:
    with pytest.raises(LabelError):
        parse_label(label(b"KAGEMUSHA-CONVERTED " + fields))


@given(st.sampled_from(["ext4", "xfs"]), st.integers(0, 1400), st.binary(min_size=1, max_size=64))
def test_damaged_superblock_is_refused_or_gives_a_valid_layout(kind: str, at: int, damage: bytes) -> None:
    head = bytearray(HEADS[kind])
    head[at : at + len(damage)] = damage
    with suppress(UnsupportedFilesystemError):
        filesystem = parse_filesystem(bytes(head))
        assert 0 < filesystem.size_bytes <= filesystem.layout.filesystem_end


HEADS = {kind: filesystem_image(kind)[:BLOCK] for kind in ("ext4", "xfs")}


@needs(program("mke2fs"))
@pytest.mark.parametrize(
    "options", ["-t ext2 -b 1024", "-t ext3 -b 2048", "-t ext4 -b 4096 -O 64bit,bigalloc"]
)
def test_size_of_a_real_ext_filesystem_is_read_from_its_superblock(tmp_path: Path, options: str) -> None:
    image = tmp_path / "disk"
    subprocess.run(
        ["mke2fs", "-q", *options.split(), image, "40M"], check=True, capture_output=True, timeout=60
    )
    with image.open("rb") as file:
        found = parse_filesystem(file.read(BLOCK))
    assert found == Filesystem(type="ext4", size_bytes=40 * MIB, superblock_offset=1024, clean=True)


@pytest.mark.parametrize(
    ("kind", "at", "value"),
    [("xfs", 48, bytes(8)), ("xfs", 23, b"\1"), ("ext4", 1024 + 92, b"\4"), ("ext4", 1024 + 96, b"\x08")],
    ids=["external log", "realtime section", "external journal", "journal device"],
)
def test_filesystem_on_several_devices_is_refused(kind: str, at: int, value: bytes) -> None:
    head = HEADS[kind]
    with pytest.raises(UnsupportedFilesystemError, match="device"):
        parse_filesystem(head[:at] + value + head[at + len(value) :])


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
@pytest.mark.parametrize(
    ("header", "expected", "mapped"),
    [
        pytest.param(first_leg().image(), DiskContent.LEG, True, id="leg"),
        pytest.param(without_superblock(first_leg()), DiskContent.BLANK, True, id="before a full copy"),
        pytest.param(DiskLeg(array=DEVICES[0]).image(), DiskContent.FOREIGN, False, id="another array"),
        pytest.param(bytes(MIB), DiskContent.FOREIGN, False, id="zeroed header"),
    ],
)
@on_loop
async def test_converted_disk_is_classified_by_header_after_filesystem(
    kind: str, header: bytes, expected: DiskContent, mapped: bool
) -> None:
    found = await inspect(converted_image(kind, header))
    assert (found.content, found.layout) == (expected, layout_of(kind) if mapped else None)


@on_loop
async def test_disk_with_damaged_label_is_unreadable() -> None:
    found = await inspect(converted_image("xfs").replace(b" 6144 ", b" 8192 "))
    assert found.content is DiskContent.UNREADABLE


@on_loop
async def test_filesystem_is_convertible_only_if_it_is_the_only_signature() -> None:
    found = await inspect(filesystem_image("xfs"), '{"signatures": [{"type": "xfs"}]}')
    assert found.filesystem is not None
    assert (found.content, found.filesystem.size_bytes) == (DiskContent.FOREIGN, FILESYSTEM_BYTES)
    assert (await inspect(filesystem_image("xfs"), XFS_AND_DOS)).filesystem is None
