"""Tests for the bitmap chunk size: its defaults, mdadm's limits, and the finding for an unusable value."""

import asyncio
from random import Random

import pytest

from recovery_kits.mirror import chunk_check
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.md.geometry import (
    GIB,
    KIB,
    MAX_CHUNK_BYTES,
    MIB,
    clear_delay_s,
    default_chunk_bytes,
    min_chunk_bytes,
    min_creation_chunk_bytes,
)

TIB = 1 << 40


@pytest.mark.parametrize(
    ("size_bytes", "chunk_bytes", "delay_s"),
    [
        (96 * MIB, 64 * KIB, 5),
        (GIB, 4 * MIB, 5),
        (4 * GIB, 16 * MIB, 5),
        (100 * GIB, 64 * MIB, 5),
        (TIB, 256 * MIB, 5),
        (4 * TIB, GIB, 5),
        (16 * TIB, GIB, 20),
    ],
)
def test_default_chunk_size_and_clear_delay_scale_with_disk_size(
    size_bytes: int, chunk_bytes: int, delay_s: int
) -> None:
    assert default_chunk_bytes(size_bytes) == chunk_bytes
    assert clear_delay_s(size_bytes, chunk_bytes) == delay_s


def test_default_bitmap_fits_the_smallest_reserved_space_at_every_size() -> None:
    random = Random(1)
    for _ in range(2_000):
        size_bytes = round(2 ** random.uniform(24, 44))
        assert min_creation_chunk_bytes(size_bytes) <= default_chunk_bytes(size_bytes)
        assert min_chunk_bytes(size_bytes, 4 * KIB) <= default_chunk_bytes(size_bytes) <= MAX_CHUNK_BYTES


@pytest.mark.parametrize(
    ("gib", "content", "problems"),
    [
        (1, DiskContent.BLANK, 0),
        (2, DiskContent.BLANK, 1),
        (8, DiskContent.BLANK, 1),
        (16, DiskContent.BLANK, 0),
        (32, DiskContent.BLANK, 1),
        (100, DiskContent.UNRECOGNISED, 1),
        (100, DiskContent.LEG, 0),
    ],
)
def test_chunks_of_64_kib_are_a_finding_where_mdadm_rejects_them(
    monkeypatch: pytest.MonkeyPatch, gib: int, content: DiskContent, problems: int
) -> None:
    monkeypatch.setattr(chunk_check, "device_size_bytes", lambda _disk: gib * GIB)
    findings = asyncio.run(chunk_check.chunk_findings("/dev/sdx", 64, FoundDisk(content)))
    assert ["too small for /dev/sdx" in finding.problem for finding in findings] == [True] * problems
    assert asyncio.run(chunk_check.chunk_findings("/dev/sdx", None, FoundDisk(content))) == []
