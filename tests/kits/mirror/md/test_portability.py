"""Tests for the superblock fields that older kernels reject."""

import struct

import pytest

from recovery_kits.mirror.md import portability
from recovery_kits.mirror.md.superblock import (
    Feature,
    Superblock,
    parse_superblock,
    with_feature,
    without_block_size,
)
from tests.kits.mirror.legs import DiskLeg


def with_field(offset: int, value: int) -> bytes:
    block = DiskLeg().superblock()
    struct.pack_into("<I", block, offset, value)
    return with_feature(bytes(block), Feature(0))


def parse(block: bytes) -> Superblock:
    leg = parse_superblock(block)
    assert isinstance(leg, Superblock)
    return leg


def test_removing_block_size_changes_nothing_else() -> None:
    assert parse(with_field(224, 512)).block_bytes == 512
    assert without_block_size(with_field(224, 512)) == DiskLeg().superblock()


def test_disk_is_opened_only_for_a_redundant_block_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(portability, "device_sector_bytes", lambda _device: 512)
    for kept in (0, 4096):
        portability.remove_block_size("/nonexistent", parse(with_field(224, kept)))
    with pytest.raises(FileNotFoundError):
        portability.remove_block_size("/nonexistent", parse(with_field(224, 512)))


@pytest.mark.parametrize(
    ("offset", "value", "names"),
    [
        (224, 512, []),
        (224, 4096, ["an md block size of 4096 bytes"]),
        (228, 1, ["a new field of the md superblock"]),
        (8, 0x2001, ["the md feature 0x2000"]),
    ],
)
def test_features_that_a_takeover_keeps_are_listed(offset: int, value: int, names: list[str]) -> None:
    found = portability.list_features(parse(with_field(offset, value)), 512)
    assert [feature.name for feature in found] == names
