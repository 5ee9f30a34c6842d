"""Tests for the classification of a disk's content, and for the guard of `kage mirror wipe` that uses it."""

from pathlib import Path
from uuid import UUID

import pytest

from agent.core.enums import Holds
from recovery_kits.contract import KitError
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from tests.kits.fakes import command_failure
from tests.kits.mirror.disk_images import RANDOM, XFS_AND_DOS, inspect, without_superblock
from tests.kits.mirror.kit_harness import World
from tests.kits.mirror.legs import MIB, DiskLeg
from tests.support.waiting import on_loop, until


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        pytest.param(bytes(2 * MIB), DiskContent.BLANK, id="zeros"),
        pytest.param(bytes(MIB) + RANDOM, DiskContent.BLANK, id="erased"),
        pytest.param(without_superblock(DiskLeg()), DiskContent.BLANK, id="before a full copy"),
        pytest.param(RANDOM, DiskContent.UNRECOGNISED, id="random"),
        pytest.param(b"x" + bytes(MIB), DiskContent.UNRECOGNISED, id="first byte"),
        pytest.param(bytes(MIB - 1) + b"x", DiskContent.UNRECOGNISED, id="last byte of the first MiB"),
        pytest.param(
            without_superblock(DiskLeg(array=UUID(int=7))), DiskContent.UNRECOGNISED, id="another bitmap"
        ),
        pytest.param(DiskLeg().image(), DiskContent.LEG, id="leg"),
        pytest.param(DiskLeg(array=UUID(int=7)).image(), DiskContent.FOREIGN, id="another array"),
        pytest.param(DiskLeg().image().replace(b"db-01", b"db-09"), DiskContent.FOREIGN, id="damaged leg"),
    ],
)
@on_loop
async def test_disk_without_signature_is_classified_by_its_first_mib(
    content: bytes, expected: DiskContent
) -> None:
    assert (await inspect(content)).content is expected


@pytest.mark.parametrize("content", [bytes(MIB), RANDOM], ids=["zeros", "random"])
@on_loop
async def test_disk_with_signature_is_foreign_and_reason_names_signature(content: bytes) -> None:
    found = await inspect(content, XFS_AND_DOS)
    assert (found.content, found.problem) == (DiskContent.FOREIGN, "/dev/sdx holds dos, xfs")


@on_loop
async def test_disk_is_unreadable_when_wipefs_fails() -> None:
    assert (await inspect(bytes(MIB), command_failure("wipefs"))).content is DiskContent.UNREADABLE


@on_loop
async def test_unrecognised_disk_is_foreign_to_the_core_and_named_in_details(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    kit = World(monkeypatch, tmp_path).kit
    kit._replica.update_from_inspection(await inspect(RANDOM))
    assert (kit._replica.holds, kit.details()["disk"]["state"]) == (Holds.FOREIGN, "unrecognised")
    kit._replica.update_from_inspection(await inspect(RANDOM, XFS_AND_DOS))
    assert kit.details()["disk"]["state"] == "foreign"


@on_loop
async def test_quick_check_of_stopped_mirror_inspects_disk_without_target_role(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path)
    monkeypatch.setattr(world.kit._target, "_classify_disk", lambda: inspect(RANDOM))
    await world.kit.quick_check()
    await until(lambda: world.kit.details()["disk"]["why"].endswith("kage mirror wipe m db-01"))


@pytest.mark.parametrize("content", [DiskContent.FOREIGN, DiskContent.LEG, DiskContent.UNREADABLE])
@on_loop
async def test_wipe_of_unrecognised_content_refuses_any_other_content(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, content: DiskContent
) -> None:
    world = World(monkeypatch, tmp_path)
    monkeypatch.setattr(world.kit._controls, "_classify_disk", world._classify_disk)
    world.kit._replica.holds, world.found = Holds.FOREIGN, FoundDisk(content)
    with pytest.raises(KitError, match="allows erasing only unrecognised content"):
        await world.kit.control("wipe", {"only_unrecognised": "yes"})
    assert world.kit.details()["job"] is None
