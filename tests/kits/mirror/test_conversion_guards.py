"""Tests for the mirror kit's other actions and subcommands during or after an interrupted disk conversion."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recovery_kits.contract import KitError
from recovery_kits.mirror import MirrorKit, control, disk
from recovery_kits.mirror.convert.filesystems import parse_filesystem
from recovery_kits.mirror.convert.layout import BLOCK
from recovery_kits.mirror.creation import DiskOccupiedError, require_blank
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.validation import assembly_findings
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.converted_images import filesystem_image, layout_of
from tests.kits.mirror.kit_harness import PROMOTION_STEPS, RUNNING, World
from tests.support.waiting import on_loop

CONVERTED = FoundDisk(DiskContent.LEG, layout=layout_of("ext4"))


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> World:
    """Return a kit whose disk passes the checks of a conversion."""
    world = World(monkeypatch, tmp_path)
    controls = world.kit._controls
    monkeypatch.setattr(controls, "_array", world)
    monkeypatch.setattr(controls, "_require_idle", AsyncMock(return_value=CONVERTED))
    monkeypatch.setattr(controls, "_conversion", AsyncMock())
    monkeypatch.setattr(control, "chunk_findings", AsyncMock(return_value=[]))
    monkeypatch.setattr(control, "assembly_findings", list)
    return world


def stage(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate an array that is running on the temporary device-mapper mapping of a conversion."""

    async def apply(_layout: None) -> None:
        if mapping.is_staged:
            mapping.is_staged, world.running = False, None
            world.record("unstaged")

    mapping = SimpleNamespace(is_staged=True, apply=apply)
    world.running = RUNNING
    monkeypatch.setattr(world.kit, "_mapping", mapping)


@pytest.mark.parametrize("overwrite", [False, True])
def test_create_refuses_a_converted_leg(overwrite: bool) -> None:
    with pytest.raises(DiskOccupiedError, match="repeat kage mirror convert") as refusal:
        require_blank(SPEC, CONVERTED, overwrite=overwrite)
    assert "--overwrite" not in str(refusal.value)


@on_loop
async def test_details_report_a_filesystem_and_then_its_conversion(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = FoundDisk(DiskContent.FOREIGN, filesystem=parse_filesystem(filesystem_image("ext4")[:BLOCK]))
    monkeypatch.setattr(world.kit, "_disk_identity", AsyncMock(describe_mismatch=AsyncMock(return_value="")))
    monkeypatch.setattr(world.kit._replica, "update_from_inspection", lambda *_: None)
    for found, expected in ((plain, (False, "ext4")), (CONVERTED, (True, ""))):
        monkeypatch.setattr(disk, "inspect_disk", AsyncMock(return_value=found))
        await MirrorKit._classify_disk(world.kit)
        details = world.kit.details()["disk"]
        assert (details["converted"], details["filesystem"]) == expected


@on_loop
async def test_staging_array_is_not_mistaken_for_running_mirror(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage(world, monkeypatch)
    monkeypatch.setattr(world.kit, "_inspect_disk_once", lambda: None)
    assert "is not running" in str(await world.kit.quick_check())
    await world.kit.restore()
    assert world.actions == ["unstaged", *PROMOTION_STEPS]


@on_loop
async def test_withdraw_waits_for_a_running_conversion(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    stage(world, monkeypatch)
    world.running = None  # mdadm has not started the array yet
    monkeypatch.setattr(world.kit._target, "withdraw", AsyncMock())
    async with world.kit._target.disk_lock:
        withdrawal = asyncio.create_task(world.kit.withdraw())
        await asyncio.sleep(0)
        assert world.actions == []
    await withdrawal
    assert world.actions == ["unstaged"]


@pytest.mark.parametrize("verb", ["convert", "unconvert", "wipe"])
@on_loop
async def test_job_fails_if_the_mirror_started_after_its_checks(world: World, verb: str) -> None:
    async with world.kit._target.disk_lock:
        await world.kit.control(verb, {})
        world.running = RUNNING
    async with asyncio.timeout(5):
        while world.kit._controls.jobs.running:  # noqa: ASYNC110 (a job has no event)
            await asyncio.sleep(0)
    assert "in service on db-01" in world.kit.details()["job"]["text"]
    assert world.actions == []


@on_loop
async def test_convert_refuses_while_mdadm_may_assemble_the_mapping(
    world: World, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(control, "assembly_findings", lambda: assembly_findings((tmp_path / "mdadm.conf",)))
    with pytest.raises(KitError, match="add the line AUTO -all"):
        await world.kit.control("convert", {})
