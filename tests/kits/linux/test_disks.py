"""Tests of detecting disks whose kernel names change between boots, using a fake sysfs."""

from pathlib import Path

import pytest

from recovery_kits.filesystem import FilesystemKit
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.linux.disks import DiskIdentityRecord, ebs_volume_id, is_unstable_name, persistent_id
from recovery_kits.mirror import MirrorKit
from recovery_kits.mirror.parameters import MirrorParameters
from tests.support.waiting import on_loop

DATA, OTHER = "nvme.1d0f-766f6c3031", "nvme.1d0f-766f6c3032"


def boot(sys: Path, **disks: str) -> None:
    """Populate the fake sysfs as after a boot. `disks` maps kernel names to WWIDs; each disk has one
    partition.
    """
    (sys / "class/block").mkdir(parents=True, exist_ok=True)
    for old in (sys / "class/block").iterdir():
        old.unlink()
    for name, wwid in disks.items():
        part = sys / f"devices/{name}/{name}p1"
        part.mkdir(parents=True, exist_ok=True)
        (part.parent / "wwid").write_text(f"{wwid}\n")
        (part / "partition").write_text("1\n")
        for device in (part.parent, part):
            (sys / "class/block" / device.name).symlink_to(device)


@pytest.mark.parametrize("device", ["/dev/nvme1n1", "/dev/nvme1n1p1"])
@on_loop
async def test_disk_is_rejected_only_if_recorded_disk_has_other_name(tmp_path: Path, device: str) -> None:
    def agent() -> DiskIdentityRecord:
        return DiskIdentityRecord(tmp_path / "disks/fs", [].append, tmp_path)

    boot(tmp_path, nvme1n1=DATA, nvme2n1=OTHER)
    assert await agent().describe_mismatch(device) == ""  # No identity has been recorded yet.
    await agent().save(device)
    assert await agent().describe_mismatch(device) == ""
    boot(tmp_path, nvme1n1=OTHER, nvme2n1=DATA)
    assert f"is now /dev/nvme2n1{device[12:]}." in await agent().describe_mismatch(device)
    boot(tmp_path, nvme1n1=OTHER)  # The disk was replaced deliberately.
    assert await agent().describe_mismatch(device) == ""


def test_partition_identity_is_disk_wwid_and_number(tmp_path: Path) -> None:
    boot(tmp_path, nvme1n1=DATA)
    assert persistent_id("nvme1n1p1", tmp_path) == f"{DATA} 1"
    assert persistent_id("nvme9n1", tmp_path) == ""


@pytest.mark.parametrize(
    ("device", "unsteady"),
    [
        ("/dev/nvme1n1", True),
        ("/dev/nvme1n1p1", True),
        ("/dev/sdb1", True),
        ("/dev/xvdf", True),
        ("/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123456789abcdef0", False),
        ("UUID=0a3407de-014b-458b-b5c1-848e92a327a3", False),
        ("/dev/md/dir1", False),
        ("/dev/mapper/data", False),
    ],
)
def test_only_kernel_assigned_device_names_are_unstable(device: str, unsteady: bool) -> None:
    assert is_unstable_name(device) is unsteady


def test_each_kit_recommends_stable_name_that_it_supports() -> None:
    disk, there = "/dev/nvme1n1", Path("/mnt")
    (mirrored,) = MirrorKit.notes(MirrorParameters(disk=Path(disk)))
    (mounted,) = FilesystemKit.notes(FilesystemParameters(device=disk, mount_point=there))
    assert "/dev/disk/by-id" in mirrored
    assert "UUID" not in mirrored
    assert "UUID" in mounted


@pytest.mark.parametrize("suffix", ["", "_1", "-ns-1", "-part2", "_1-part2", "-ns-1-part2"])
def test_every_link_of_an_ebs_volume_gives_its_id(suffix: str) -> None:
    assert ebs_volume_id(f"/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0ab1{suffix}") == "vol-0ab1"
