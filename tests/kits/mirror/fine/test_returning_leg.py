"""Tests when the ones on a returning leg may be ignored, and that they otherwise enlarge its resync."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from recovery_kits.mirror.fine.array import FineArray
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import read_leg
from recovery_kits.mirror.md.rejoin import chunks_to_resync
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.legs import DEVICES, FAULTY, DiskLeg, Image
from tests.support.waiting import on_loop

SOURCE = DiskLeg(device=DEVICES[0], number=0, roles=[0, FAULTY], events=44, bitmap_events=44, dirty=[1])
TARGET = DiskLeg(device_flags=1, bitmap_events=1 << 62, dirty=range(1_024))


@pytest.mark.parametrize(
    ("changes", "was_member", "expected"),
    [
        ({}, True, (1, 1)),
        ({}, False, (0, 1_023)),
        ({"device_flags": 0}, True, (0, 1_023)),
        ({"roles": [FAULTY, 1]}, True, (0, 1_023)),
        ({"features": 1 | 2 | 128}, True, (0, 1_023)),
    ],
    ids=["target", "target of an earlier run", "former source", "used alone", "resync by 0.5.0"],
)
def test_only_target_of_the_running_array_is_spared_its_hot_pages(tmp_path, changes, was_member, expected):
    array = FineArray(replace(SPEC, runtime=tmp_path), Mock(), Mock())
    members = array.wrappers.directory / "members"
    members.mkdir(parents=True)
    (members / str(DEVICES[1 if was_member else 0])).touch()
    running, returning = (
        asyncio.run(read_leg(Image(leg.image()))) for leg in (SOURCE, replace(TARGET, **changes))
    )
    assert chunks_to_resync(running, array.without_hot_pages(running, returning)) == Chunks([expected])


@pytest.mark.parametrize(
    ("features", "expected"),
    [(1 | 2 | 128, [(1, 1), (16, 20), (40, 40)]), (1 | 2, [(1, 1), (16, 1_023)])],
    ids=["bitmap resync", "full resync"],
)
@on_loop
async def test_interrupted_resync_continues_at_its_checkpoint(tmp_path, monkeypatch, features, expected):
    array = FineArray(replace(SPEC, runtime=tmp_path), Mock(), Mock())
    array.wrappers.directory.mkdir(parents=True)
    running = await read_leg(Image(SOURCE.image()))
    leg = await read_leg(Image(replace(TARGET, features=features).image()))
    checkpoint = 16 * leg.bitmap.header.chunk_bytes + 512
    leg = replace(leg, superblock=replace(leg.superblock, recovered_bytes=checkpoint))
    monkeypatch.setattr(Array, "re_add", AsyncMock())
    array.read_member = AsyncMock(return_value=leg)
    array.wrappers.is_wrapped = lambda _path: True
    await array.re_add("nbd0", Chunks([(5, 20), (40, 40)]))
    assert chunks_to_resync(running, array.without_hot_pages(running, leg)) == Chunks(expected)
