"""Tests for converting a disk into a leg and back: the preconditions, and a power cut at every write."""

import os
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from recovery_kits.mirror.convert import conversion, disk_writes
from recovery_kits.mirror.convert.conversion import Conversion, ConversionError, Plan, Request
from recovery_kits.mirror.convert.filesystems import parse_filesystem
from recovery_kits.mirror.convert.layout import BLOCK, MIB, Layout, parse_label
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.converted_images import (
    FILESYSTEM_BYTES,
    converted_image,
    filesystem_image,
    first_leg,
    layout_of,
)
from tests.kits.mirror.disk_images import RANDOM, inspect
from tests.kits.mirror.legs import SPARE
from tests.support.waiting import on_loop

pytestmark = pytest.mark.slow

KINDS = pytest.mark.parametrize("kind", ["ext4", "xfs"])
LARGE_PEER_REQUEST = Request(peer_disk_bytes={"db-02": 11 * MIB})


class World:
    """A `Conversion` of an image file. This object also acts as the md array and the device mapper."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path, kind: str, content: bytes) -> None:
        self.kind, self.disk, self.header = kind, folder / "disk", first_leg().image()
        self.disk.write_bytes(content)
        self.in_sync: tuple[str, ...] = ()
        self.run = ScriptedRunner()
        self.run.respond("modprobe")
        self.run.respond("sh", response="    log tail: 10 head: 10 state: <CLEAN>\n")
        tools = SimpleNamespace(run=self.run, replicas=SimpleNamespace(in_sync=lambda: self.in_sync))
        place = replace(SPEC, disk=str(self.disk), node="db-01", peers={"db-02": ()})
        self.conversion = Conversion(place, self, self, tools)  # type: ignore[arg-type]
        monkeypatch.setattr(os, "O_DIRECT", 0)  # tmpfs does not support O_DIRECT.
        monkeypatch.setattr(conversion, "device_size_bytes", lambda path: path.stat().st_size)
        monkeypatch.setattr(conversion, "find_program", lambda program: program)

    async def stage(self, _layout: Layout) -> None:
        """Do nothing, because `create` writes directly to the image file and needs no mapping."""

    async def apply(self, layout: Layout | None) -> None:
        if layout is not None:
            disk_writes.write_guard(str(self.disk), layout)

    async def create(self, **_options: object) -> None:
        """Write the md header without a flush, which is the weakest guarantee that mdadm could give."""
        with self.disk.open("r+b") as file:
            os.pwritev(file.fileno(), [self.header], FILESYSTEM_BYTES)

    async def inspect(self) -> FoundDisk:
        content = self.disk.read_bytes()
        has_magic = content.startswith(b"XFSB") or content[1080:1082] == b"\x53\xef"
        return await inspect(content, f'{{"signatures": [{{"type": "{self.kind}"}}]}}' if has_magic else "")

    async def convert(self) -> None:
        await self.conversion.convert(Plan(layout_of(self.kind), self.disk.read_bytes()[:BLOCK], ""), None)

    async def unconvert(self) -> None:
        if (layout := await self.conversion.plan_reversal(await self.inspect())) is not None:
            await self.conversion.revert(layout)

    def files(self) -> bytes:
        """Return the filesystem as the kernel would present it."""
        content = self.disk.read_bytes()
        if (layout := parse_label(content[:BLOCK])) is None:
            return content[:FILESYSTEM_BYTES]
        leg = b"".join(content[at : at + length] for _, length, at in layout.segments(len(content)))
        return leg[layout.header_bytes :][:FILESYSTEM_BYTES]


class PowerCuts:
    """A record of writes and flushes, from which the disk's content after a power cut is derived."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, disk: Path) -> None:
        self._initial = disk.read_bytes()
        self.writes: list[tuple[int, bytes]] = []
        # For each write, the number of earlier writes that were durable.
        self._flushed_before: list[int] = []
        self._flushed = 0
        pwritev = os.pwritev

        def write(descriptor: int, buffers: list[Any], offset: int) -> int:
            self.writes.append((offset, bytes(buffers[0])))
            self._flushed_before.append(self._flushed)
            return pwritev(descriptor, buffers, offset)

        def flush(_descriptor: int) -> None:
            self._flushed = len(self.writes)

        monkeypatch.setattr(os, "pwritev", write)
        monkeypatch.setattr(os, "fsync", flush)

    def contents(self) -> Iterator[bytes]:
        """Yield the disk's content after a power cut at each write, with all, none or some unflushed
        sectors.
        """
        rng = random.Random(1)
        for last, flushed in enumerate(list(self._flushed_before)):
            for earlier_share, last_share in ((0, 0), (1, 1), (0, 1), *[(0.5, 0.5)] * 4):
                content = bytearray(self._initial)
                for index, (offset, data) in enumerate(self.writes[: last + 1]):
                    share = 1 if index < flushed else last_share if index == last else earlier_share
                    for at in range(0, len(data), 512):
                        if rng.random() < share:
                            content[offset + at : offset + at + 512] = data[at : at + 512]
                yield bytes(content)


async def check_every_cut(world: World, cuts: PowerCuts, files: bytes, *, forward: bool) -> None:
    """Assert that every power cut leaves a plain filesystem or a leg, and that the command can then be
    completed.
    """
    outcomes = set()
    for content in cuts.contents():
        world.disk.write_bytes(content)
        found = await world.inspect()
        assert (found.filesystem is not None) != (found.content is DiskContent.LEG)
        assert world.files() == files
        outcomes.add(found.content)
        if not forward:
            await world.unconvert()
        elif found.filesystem is not None:
            await world.convert()
        assert (await world.inspect()).content is (DiskContent.LEG if forward else DiskContent.FOREIGN)
        assert world.files() == files
    assert outcomes == {DiskContent.LEG, DiskContent.FOREIGN}


@KINDS
@on_loop
async def test_power_cut_at_any_write_of_a_conversion_loses_nothing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    files = filesystem_image(kind)
    world = World(monkeypatch, tmp_path, kind, files + RANDOM)
    cuts = PowerCuts(monkeypatch, world.disk)
    await world.convert()
    assert len(cuts.writes) == 5
    assert b"kagemusha-converted" in world.disk.read_bytes()[BLOCK : 2 * BLOCK]
    await check_every_cut(world, cuts, files, forward=True)


@KINDS
@on_loop
async def test_power_cut_at_any_write_of_a_reversal_loses_nothing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    # Simulate writes to the filesystem after the conversion.
    files = filesystem_image(kind)[:2048] + RANDOM[2048:MIB] + filesystem_image(kind)[MIB:]
    world = World(monkeypatch, tmp_path, kind, converted_image(kind)[:-MIB] + files[:MIB])
    cuts = PowerCuts(monkeypatch, world.disk)
    await world.unconvert()
    assert len(cuts.writes) == 2
    await check_every_cut(world, cuts, files, forward=False)


@pytest.mark.parametrize("header", [bytes(MIB), first_leg(2 * MIB).image()], ids=["none", "too short"])
@on_loop
async def test_wrong_header_from_mdadm_is_not_committed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, header: bytes
) -> None:
    world = World(monkeypatch, tmp_path, "xfs", filesystem_image("xfs") + RANDOM)
    world.header = header
    with pytest.raises(ConversionError, match="the filesystem is unchanged"):
        await world.convert()
    assert world.disk.read_bytes().startswith(filesystem_image("xfs"))


@on_loop
async def test_filesystem_that_grew_after_the_checks_is_not_written_to(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    content = filesystem_image("xfs", 5 * MIB) + RANDOM
    world = World(monkeypatch, tmp_path, "xfs", content)
    with pytest.raises(OSError, match="changed after it was inspected"):
        await world.conversion.convert(Plan(layout_of("xfs"), filesystem_image("xfs")[:BLOCK], ""), None)
    assert world.disk.read_bytes() == content


@KINDS
@on_loop
async def test_plan_writes_nothing_and_names_unknown_disk_sizes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    content = filesystem_image(kind) + bytes(9 * MIB)
    world = World(monkeypatch, tmp_path, kind, content)
    plan = await world.conversion.plan(await world.inspect(), Request.parse({"filesystem": kind}))
    assert plan is not None
    assert plan.layout == parse_filesystem(content[:BLOCK]).layout
    assert plan.description.endswith("at least 11 MiB; the size of the disk of db-02 is unknown")
    assert world.disk.read_bytes() == content


@KINDS
@on_loop
async def test_converted_disk_needs_no_plan(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    world = World(monkeypatch, tmp_path, kind, converted_image(kind))
    assert await world.conversion.plan(await world.inspect(), LARGE_PEER_REQUEST) is None


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ({"spare": 9 * MIB - 512}, "enlarge the disk by at least 1 MiB without growing the filesystem"),
        ({"content": filesystem_image("ext4", clean=False)}, "not unmounted cleanly.*e2fsck"),
        ({"kind": "xfs", "log": "state: <DIRTY>"}, "not unmounted cleanly.*xfs_repair"),
        ({"kind": "xfs", "log": ""}, "not unmounted cleanly"),
        ({"found": FoundDisk(DiskContent.FOREIGN, "it holds btrfs")}, "btrfs; only .* copy the files"),
        (
            {"found": FoundDisk(DiskContent.BLANK)},
            "is blank, so there is nothing to convert: run kage mirror create",
        ),
        ({"found": FoundDisk(DiskContent.LEG)}, "already holds a replica"),
        (
            {"request": replace(LARGE_PEER_REQUEST, filesystem="xfs")},
            "holds ext4, but the configuration mounts xfs",
        ),
        ({"request": Request.parse({"disk_bytes": f"db-02={11 * MIB - 512}"})}, "db-02 .* at least 11 MiB"),
        ({"in_sync": ("db-01", "db-02")}, "already exists.*--lose-writes-of db-02$"),
        ({"modprobe": command_failure("modprobe")}, "module dm-zero is not available"),
    ],
)
@on_loop
async def test_plan_refuses_with_a_next_step(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, case: dict[str, Any], reason: str
) -> None:
    kind = case.get("kind", "ext4")
    content = case.get("content", filesystem_image(kind)) + bytes(case.get("spare", 9 * MIB))
    world = World(monkeypatch, tmp_path, kind, content)
    world.in_sync = case.get("in_sync", ())
    world.run.respond("sh", response=case.get("log", ""))
    world.run.respond("modprobe", response=case.get("modprobe", ""))
    with pytest.raises(ConversionError, match=reason):
        await world.conversion.plan(
            case.get("found") or await world.inspect(), case.get("request", LARGE_PEER_REQUEST)
        )


def test_request_with_malformed_sizes_is_refused() -> None:
    with pytest.raises(ConversionError, match="NODE=BYTES"):
        Request.parse({"disk_bytes": "db-02=large"})


GROWN = first_leg(4 * MIB).image()


@pytest.mark.parametrize(
    ("content", "in_sync", "reason"),
    [
        (converted_image("ext4"), ("db-02",), "is not in sync"),
        (converted_image("ext4", replace(first_leg(), features=3).image()), (), "is not in sync"),
        (converted_image("ext4", replace(first_leg(), roles=[0, SPARE]).image()), (), "is not in sync"),
        (converted_image("ext4", GROWN, filesystem_image("ext4", 4 * MIB)), (), "has grown"),
        (converted_image("ext4", GROWN, filesystem_image("ext4", clean=False)), (), "has grown"),
        (converted_image("xfs", GROWN), (), "has grown"),
        (converted_image("ext4")[:-MIB] + filesystem_image("xfs")[:MIB], (), "no longer holds"),
        (first_leg().image(), (), "does not hold a converted filesystem"),
    ],
    ids=["stale", "being filled", "spare", "grown", "journal", "xfs log", "reformatted", "ordinary leg"],
)
@on_loop
async def test_reversal_refuses_a_disk_that_would_lose_data(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, content: bytes, in_sync: tuple[str, ...], reason: str
) -> None:
    world = World(monkeypatch, tmp_path, "ext4", content)
    world.in_sync = in_sync
    with pytest.raises(ConversionError, match=reason):
        await world.unconvert()
    assert world.disk.read_bytes() == content
