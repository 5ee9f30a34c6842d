"""Tests what the `filesystem` kit mounts, unmounts and refuses, with a fake mount table and fake commands."""

import asyncio
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Site
from recovery_kits.filesystem import FilesystemKit, device, kit, obstacles, unmount
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.filesystem.mounts import Mount, top_mount
from recovery_kits.linux import disks, kernel, selinux
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner, command_failure

DISK, POINT = "/dev/nvme71n1", "/mnt/data"
EXCLUSIVE_OPEN = (sys.executable, "-I")
BUSY = command_failure(output="Device or resource busy")


def entry(source: str, point: str = POINT, **fields: Any) -> Mount:
    usual: dict[str, Any] = {"device_number": "0:70", "root": "/", "read_only": False, "type": "ext4"}
    return Mount(source=source, mount_point=point, **usual | fields)


ROOT = entry("/dev/root", "/", device_number="259:1")
OURS = entry(DISK)
FOREIGN = entry("tmpfs", type="tmpfs", device_number="0:80")


class FakeHost(ScriptedRunner):
    """A `run` tool whose mount and umount commands change only the list `mounts`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self.mounts = [ROOT]
        self.mount_adds = [OURS]  # The entries that a successful mount command adds.
        for program in ("mount", "umount", "fsck", "fsfreeze", "sh", sys.executable):
            self.respond(program)

    async def __call__(self, *argv: str, **options: Any) -> str:
        output = await super().__call__(*argv, **options)
        if argv[:2] == ("mount", "-t"):
            self.mounts += self.mount_adds
        elif argv[0] == "umount" and (top := top_mount(self.mounts, argv[-1])):
            self.mounts.remove(top)
        return output

    def act(self, action: str, source: str = DISK, **settings: Any) -> Any:
        """Run an action on a new instance of the kit, and return its result."""
        usual: dict[str, Any] = {"type": "ext4", "holders_grace_ms": 0}
        parameters = FilesystemParameters(device=source, mount_point=Path(POINT), **usual | settings)
        instance = FilesystemKit(parameters, replace(tools(self), site=Site(state_dir=self._directory)))
        return asyncio.run(getattr(instance, action)())

    def name_disks(self, **wwids: str) -> None:
        """Give each kernel name, such as nvme71n1, to the disk with the given WWID."""
        for name, wwid in wwids.items():
            folder = self._directory / "sys/class/block" / name
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "wwid").write_text(wwid)

    def programs(self) -> list[str]:
        return [argv[0] for argv in self.calls]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHost:
    host = FakeHost(tmp_path)
    for module in (kit, unmount):
        monkeypatch.setattr(module, "read_mounts", lambda: list(host.mounts))
    monkeypatch.setattr(kit, "DiskIdentityRecord", partial(disks.DiskIdentityRecord, sys=tmp_path / "sys"))
    monkeypatch.setattr(obstacles, "other_namespaces", list)
    monkeypatch.setattr(kernel, "_LOG", str(tmp_path / "kmsg"))
    monkeypatch.setattr(selinux, "label_new_filesystem", AsyncMock())
    (tmp_path / "disks").mkdir()
    return host


# Mounting.


def test_restore_refuses_device_name_that_now_denotes_another_disk(host: FakeHost) -> None:
    host.name_disks(nvme71n1="data", nvme72n1="scratch")
    for _ in range(2):
        host.act("restore", fsck=True)
        host.act("remove")
    host.name_disks(nvme71n1="scratch", nvme72n1="data")
    host.calls.clear()
    with pytest.raises(KitError, match="not the disk that was used before, which is now /dev/nvme72n1"):
        host.act("restore", fsck=True)
    assert host.calls == []


@pytest.mark.parametrize(
    ("mounts", "problem"),
    [
        ([FOREIGN], "instead of"),
        ([OURS, FOREIGN], "instead of"),
        ([entry("/dev/nvme72n1")], "instead of"),
        ([entry(DISK, read_only=True)], "has become read-only"),
        ([entry(DISK, "/mnt/data2")], "is also mounted on /mnt/data2"),
    ],
    ids=["foreign-mount", "hidden", "other-disk", "read-only", "mounted-elsewhere"],
)
def test_restore_runs_no_command_beside_conflicting_mount(
    host: FakeHost, mounts: list[Mount], problem: str
) -> None:
    host.mounts += mounts
    with pytest.raises(KitError, match=problem):
        host.act("restore", fsck=True)
    assert host.calls == []


@pytest.mark.parametrize(
    ("source", "configured", "listed"),
    [
        ("//files/data", "cifs", "cifs"),
        ("//files/data", "auto", "cifs"),
        ("files:/data", "nfs", "nfs"),
        ("files:/data", "nfs", "nfs4"),
        ("files:/data", "auto", "nfs4"),
    ],
)
def test_network_share_is_recognized_and_unmounted(
    host: FakeHost, source: str, configured: str, listed: str
) -> None:
    host.mount_adds = [entry(source, type=listed)]
    host.act("restore", source, type=configured)
    assert host.mounts == [ROOT, *host.mount_adds]
    host.act("remove", source, type=configured)
    assert host.mounts == [ROOT]


@pytest.mark.parametrize(
    "other",
    [entry("files:/other", type="nfs4"), entry("files:/data", type="fuse.sshfs")],
    ids=["path", "type"],
)
def test_other_share_at_the_mount_point_is_neither_adopted_nor_unmounted(
    host: FakeHost, other: Mount
) -> None:
    host.mounts.append(other)
    with pytest.raises(KitError, match="instead of"):
        host.act("restore", "files:/data", type="nfs")
    host.act("remove", "files:/data", type="nfs")
    assert host.mounts == [ROOT, other]


def test_restore_does_not_accept_foreign_mount_for_missing_label(host: FakeHost) -> None:
    host.mounts.append(FOREIGN)
    host.respond("findfs", response=command_failure("findfs"))
    with pytest.raises(KitError, match="no block device matches LABEL=data"):
        host.act("restore", "LABEL=data")


def test_restore_neither_checks_nor_mounts_mounted_filesystem(host: FakeHost) -> None:
    host.mounts.append(OURS)
    host.act("restore", fsck=True)
    assert host.calls == []


@pytest.mark.parametrize(
    ("added", "problem"),
    [
        ([], "nothing is mounted"),  # With the nofail option, mount(8) succeeds without the device.
        ([FOREIGN], "instead of"),
        ([entry(DISK, read_only=True)], "read-only"),  # mount(8) falls back to ro on a protected device.
    ],
)
def test_restore_fails_if_successful_mount_does_not_provide_filesystem(
    host: FakeHost, added: list[Mount], problem: str
) -> None:
    host.mount_adds = added
    with pytest.raises(KitError, match=f"mount reported success, but .*{problem}"):
        host.act("restore")


def test_restore_runs_no_fsck_unless_configured(host: FakeHost) -> None:
    host.act("restore")
    assert host.programs() == ["mount"]


@pytest.mark.parametrize(
    ("code", "is_busy", "is_mounted"),
    [(1, False, True), (4, False, False), (4, True, False), (8, False, False), (8, True, True)],
    ids=["corrected", "uncorrected", "uncorrected-and-busy", "operational-error", "still-live"],
)
def test_restore_mounts_after_fsck_error_only_if_corrected_or_device_is_live(
    host: FakeHost, code: int, is_busy: bool, is_mounted: bool
) -> None:
    host.respond("fsck", response=command_failure("fsck", code=code))
    host.respond(*EXCLUSIVE_OPEN, response=BUSY if is_busy else "")
    if is_mounted:
        host.act("restore", fsck=True)
    else:
        with pytest.raises(KitError, match="fsck"):
            host.act("restore", fsck=True)
    assert (OURS in host.mounts) is is_mounted


@pytest.mark.parametrize(
    ("mount", "settings", "is_labelled"),
    [
        (OURS, {}, True),
        (entry(DISK, read_only=True), {"options": "ro"}, False),
        (entry("files:/data", type="nfs4"), {"type": "nfs4"}, False),
    ],
)
def test_restore_labels_only_writable_block_device(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch, mount: Mount, settings: dict[str, str], is_labelled: bool
) -> None:
    monkeypatch.setattr(selinux, "label_new_filesystem", label := AsyncMock())
    host.mount_adds = [mount]
    host.act("restore", mount.source, **settings)
    assert label.called is is_labelled


# Recovery.


def test_recover_does_not_thaw_or_remount_foreign_filesystem(host: FakeHost) -> None:
    host.mounts += [OURS, replace(FOREIGN, read_only=True)]
    with pytest.raises(KitError, match="instead of"):
        host.act("recover")
    assert host.calls == []


def test_recover_fails_if_filesystem_stays_unwritable(host: FakeHost) -> None:
    host.mounts.append(OURS)
    host.respond("sh", response=command_failure(output="Input/output error"))
    with pytest.raises(KitError, match="Input/output error"):
        host.act("recover")
    assert "mount" not in host.programs()


# Unmounting.


def test_remove_unmounts_only_its_mount_and_later_ones_inside_it(host: FakeHost) -> None:
    hidden, neighbor = replace(FOREIGN, mount_point=f"{POINT}/old"), entry("/dev/nvme72n1", f"{POINT}2")
    host.mounts += [hidden, OURS, neighbor, replace(FOREIGN, mount_point=f"{POINT}/cache")]
    host.act("remove")
    assert host.mounts == [ROOT, hidden, neighbor]


def test_remove_fails_and_unmounts_nothing_if_device_is_mounted_only_elsewhere(host: FakeHost) -> None:
    host.mounts += [entry(DISK, "/mnt/other"), FOREIGN]
    with pytest.raises(KitError, match="is also mounted on /mnt/other"):
        host.act("remove")
    assert host.calls == []


@pytest.mark.parametrize("action", ["remove", "force_remove"])
def test_stop_fails_while_unmounted_device_is_in_use(host: FakeHost, action: str) -> None:
    host.mounts.append(OURS)
    host.respond(*EXCLUSIVE_OPEN, response=BUSY)
    with pytest.raises(KitError, match="still in use on this node"):
        host.act(action)


def test_force_remove_never_detaches_busy_network_share_lazily(host: FakeHost) -> None:
    host.mounts.append(share := entry("files:/data", type="nfs4"))
    host.respond("umount", response=BUSY)
    host.respond("umount", "--lazy")
    with pytest.raises(KitError, match="is busy"):
        host.act("force_remove", share.source, type="nfs4")
    assert share in host.mounts


def test_remove_of_bind_mount_does_not_thaw_or_open_its_source(host: FakeHost) -> None:
    """The source's filesystem may have been frozen for a snapshot, and stays in use after the unmount."""
    host.mounts.append(replace(ROOT, mount_point=POINT, root="/srv/data"))
    host.act("remove", "/srv/data", type="none", options="bind")
    assert (host.programs(), host.mounts) == (["umount"], [ROOT])


# Recognition of the configured source in the mount table.


@pytest.mark.parametrize(("image", "health"), [("/srv/data.img", Health.OK), ("/srv/old.img", Health.FAILED)])
def test_check_accepts_loop_device_only_for_configured_image(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch, image: str, health: Health
) -> None:
    monkeypatch.setattr(device, "_backing_file", {"/dev/loop71": image}.get)
    host.mounts.append(entry("/dev/loop71"))
    assert host.act("quick_check", "/srv/data.img", options="loop").health is health


@pytest.mark.parametrize(
    ("mount", "health"),
    [
        (entry("/dev/nvme71n1", type="btrfs"), Health.OK),  # btrfs reports a device number of its own.
        (entry("/dev/dm-71", device_number="259:71"), Health.OK),
        (entry("/dev/nvme72n1", device_number="259:72"), Health.FAILED),
    ],
    ids=["same-path", "same-number", "other-disk"],
)
def test_check_recognizes_block_device_by_number_or_path(
    host: FakeHost, monkeypatch: pytest.MonkeyPatch, mount: Mount, health: Health
) -> None:
    monkeypatch.setattr(device, "_block_number", {DISK: "259:71"}.get)
    host.mounts.append(mount)
    assert host.act("quick_check", type="auto").health is health


VOLUME = entry("/dev/nvme72n1", "/srv", device_number="259:72")
SHARED_MEMORY = replace(FOREIGN, mount_point="/dev/shm")


@pytest.mark.parametrize(
    ("source", "table", "origin", "root", "health"),
    [
        ("/srv/data", [ROOT, VOLUME], VOLUME, "/data", Health.OK),
        ("/srv/data", [VOLUME, ROOT], VOLUME, "/data", Health.OK),
        ("/srv/data", [ROOT, VOLUME], VOLUME, "/other", Health.FAILED),
        ("/srv/data", [VOLUME, ROOT], ROOT, "/srv/data", Health.FAILED),
        ("/home/data", [VOLUME], VOLUME, "/data", Health.FAILED),
        ("/dev/shm/data", [ROOT, SHARED_MEMORY], SHARED_MEMORY, "/data", Health.OK),
    ],
    ids=["volume", "root-listed-last", "other-directory", "beneath-volume", "chroot", "under-dev"],
)
def test_check_accepts_bind_mount_only_from_visible_source_directory(
    *, host: FakeHost, source: str, table: list[Mount], origin: Mount, root: str, health: Health
) -> None:
    host.mounts = [*table, replace(origin, mount_point=POINT, root=root)]
    assert host.act("quick_check", source, type="none", options="bind").health is health
