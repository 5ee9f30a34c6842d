"""Tests for reading the features of a filesystem, and for choosing those of a new one."""

import asyncio
import struct
from pathlib import Path

import pytest

from agent.process.runner import Runner
from recovery_kits.filesystem.features import make_filesystem, read_features
from tests.kits.fakes import ScriptedRunner


@pytest.mark.parametrize(
    ("version", "flags", "expected"),
    [
        (0xB4A5, 0x3, []),
        (0xB4A5, 0xE3, [("nrext64", "5.19"), ("exchange", "6.10"), ("parent", "6.10")]),
        (0xB4A5, 0x8003, [("incompat 0x8000", "")]),
        (0xB4A4, 0xFF, [("crc=0 (version 4)", "2.6")]),
    ],
)
def test_xfs_features_are_read_from_superblock(
    tmp_path: Path, version: int, flags: int, expected: list[tuple[str, str]]
) -> None:
    (tmp_path / "disk").write_bytes(struct.pack(">4s96xH110xII4000x", b"XFSB", version, 0x7, flags))
    found = asyncio.run(read_features("xfs", str(tmp_path / "disk"), Runner(tmp_path / "output")))
    assert [(feature.name.removeprefix("the xfs feature "), feature.since) for feature in found] == expected


@pytest.mark.parametrize(
    ("geometry", "options"),
    [
        ("crc=1 rmapbt=0\nreflink=1 bigtime=1", ""),
        (
            "bigtime=1 nrext64=1\nexchange=1 metadir=0\nftype=1, parent=1",
            "-i nrext64=0 -i exchange=0 -n parent=0",
        ),
    ],
)
def test_new_xfs_turns_off_only_features_that_mkfs_knows(geometry: str, options: str) -> None:
    run = ScriptedRunner()
    run.respond("mkfs.xfs", response=geometry)
    asyncio.run(make_filesystem("xfs", "/dev/md/m", run))
    assert run.calls[-1] == ("mkfs.xfs", "-q", "-f", *options.split(), "/dev/md/m")


def test_superblock_of_other_filesystem_is_not_read_as_ext4() -> None:
    run = ScriptedRunner()
    run.respond("od", response="ff" * 2_048)
    assert asyncio.run(read_features("btrfs", "/dev/md/m", run)) == ()
