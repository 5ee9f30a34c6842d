"""Tests of the names that udev and amazon-ec2-utils give to EBS volumes, using a fake /dev and sysfs."""

import os
import shutil
from pathlib import Path

import pytest

from recovery_kits.linux import disks
from recovery_kits.linux.disks import BY_ID, EBS_MODEL, INSTANCE_STORE_MODEL, DiskIdentityRecord
from tests.support.waiting import on_loop

ROOT, DATA, OTHER = "vol0aaaaaaaaaaaaaaaa", "vol0123456789abcdef0", "vol0bbbbbbbbbbbbbbbb"
VOLUME = "vol-0123456789abcdef0"
WWID_LINK = (
    "/dev/disk/by-id/nvme-nvme.1d0f-766f6c3031323334353637383961626364656630-"
    "416d617a6f6e20456c617374696320426c6f636b2053746f7265-00000001"
)
WITH_ID = (BY_ID + DATA, f"{BY_ID}{DATA}_1", f"{BY_ID}{DATA}-ns-1")
BY_PATH = "/dev/disk/by-path/pci-0000:00:01.0-nvme-1"
BY_NUMBER = "/dev/block/259:2"
REPLACED = ("/dev/nvme1n1", "/dev/sdf", "/dev/xvdbb", "/dev/disk/by-diskseq/1", BY_PATH, WWID_LINK)


class Host:
    """A directory with the /dev and /sys of a host."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.sys = root / "sys"

    def boot(self, *serials: str, model: str = EBS_MODEL) -> None:
        """Create an NVMe disk with one partition for each serial number, in the order of their numbers."""
        for name in ("dev", "sys"):
            shutil.rmtree(self.root / name, ignore_errors=True)
        for number, serial in enumerate(serials):
            name, wwid = (
                f"nvme{number}n1",
                f"nvme.1d0f-{serial.encode().hex()}-{model.encode().hex()}-00000001",
            )
            self.add(name, {"wwid": wwid, "device/serial": serial, "device/model": model.ljust(40)})
            by_id = f"by-id/nvme-{model.replace(' ', '_')}_{serial}"
            links = (by_id, f"{by_id}_1", f"{by_id}-ns-1", f"by-id/nvme-{wwid}", f"by-diskseq/{number}")
            for link in (*links, f"by-path/pci-0000:00:{number:02}.0-nvme-1"):
                self.link(f"/dev/disk/{link}", name)
                self.link(f"/dev/disk/{link}-part1", f"{name}p1")
            self.link(f"/dev/block/259:{2 * number}", name)
            for attachment in {ROOT: ["xvda"], DATA: ["sdf", "xvdbb"]}.get(serial, ()):
                self.link(f"/dev/{attachment}", name)
                self.link(f"/dev/{attachment}1", f"{name}p1")

    def add(self, name: str, attributes: dict[str, str]) -> None:
        """Add a disk with one partition to sysfs."""
        disk = self.sys / "devices" / name
        for path, text in {**attributes, f"{name}p1/partition": "1"}.items():
            (disk / path).parent.mkdir(parents=True, exist_ok=True)
            (disk / path).write_text(f"{text}\n")
        (self.sys / "class/block").mkdir(parents=True, exist_ok=True)
        for folder in (disk, disk / f"{name}p1"):
            (self.sys / "class/block" / folder.name).symlink_to(folder)

    def link(self, path: str, name: str) -> None:
        """Create a link to the device with the kernel name `name`."""
        link = self.root / path.lstrip("/")
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(self.root / "dev" / name)

    def resolve(self, device: str) -> Path:
        """Follow a path on this host."""
        return Path(os.path.realpath(self.root / device.removeprefix(str(self.root)).lstrip("/")))

    def choose_name(self, device: str) -> str:
        """Return the name that `kage protect` would configure."""
        return disks.choose_name(device, self.root / "dev/disk/by-id").removeprefix(str(self.root))

    def open_record(self) -> DiskIdentityRecord:
        """Return the record of a resource, as after a start of the agent."""
        return DiskIdentityRecord(self.root / "record", [].append, self.sys)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(tmp_path.resolve())
    host.boot(ROOT, DATA, OTHER)
    monkeypatch.setattr(disks, "_resolve", host.resolve)
    return host


def name_partition(device: str) -> str:
    return device + ("-part1" if "/disk/" in device else "p1" if "nvme" in device else "1")


@pytest.mark.parametrize("device", [*WITH_ID, *REPLACED])
def test_every_name_leads_to_its_volume_and_is_recognised_later(host: Host, device: str) -> None:
    for name, suffix in ((device, ""), (name_partition(device), "-part1")):
        chosen = host.choose_name(name)
        assert chosen == (name if device in WITH_ID else BY_ID + DATA + suffix)
        assert disks.normalize_name(chosen) == BY_ID + DATA + suffix
        assert disks.may_have_become(name, chosen)
        assert disks.attached_volume(name, host.sys) == disks.ebs_volume_id(chosen) == VOLUME
        assert disks.volume_serial(name, host.sys) == DATA


def test_link_with_the_device_number_is_replaced(host: Host) -> None:
    assert host.choose_name(BY_NUMBER) == BY_ID + DATA
    assert disks.may_have_become(BY_NUMBER, BY_ID + DATA)


def test_wwid_link_gives_the_volume_without_its_host() -> None:
    assert disks.ebs_volume_id(WWID_LINK) == VOLUME
    instance_store = WWID_LINK.replace(EBS_MODEL.encode().hex(), INSTANCE_STORE_MODEL.encode().hex())
    for other in (instance_store, WWID_LINK.replace("766f6c", "ff6f6c"), WWID_LINK.replace("766f6c", "766")):
        assert (disks.ebs_volume_id(other), disks.normalize_name(other)) == ("", other)


@pytest.mark.parametrize("other", [BY_ID + OTHER, f"{BY_ID}{DATA}1", f"{BY_ID}{DATA}-part1", "/dev/vg/data"])
def test_other_disk_is_not_taken_for_the_volume(other: str) -> None:
    assert not disks.may_have_become(other, BY_ID + DATA)
    assert not disks.may_have_become(WWID_LINK, other)


def test_name_that_the_operator_has_chosen_is_kept(host: Host) -> None:
    host.link("/dev/data", "nvme1n1")
    assert host.choose_name("/dev/data") == "/dev/data"
    assert disks.attached_volume("/dev/data", host.sys) == VOLUME
    host.boot("S1", "S2", model="Some SSD")  # Outside EC2, a path stands for a drive bay.
    assert host.choose_name(BY_PATH) == BY_PATH
    assert host.choose_name("/dev/disk/by-diskseq/1") == "/dev/disk/by-id/nvme-Some_SSD_S2"
    assert not disks.may_have_become(BY_PATH, "/dev/disk/by-id/nvme-Some_SSD_S2")


def test_disks_without_a_volume_id_have_none(host: Host) -> None:
    host.boot(ROOT, DATA, model=INSTANCE_STORE_MODEL)
    host.add("xvdg", {})  # Xen reveals neither a model nor a serial number.
    host.link("/dev/sdg", "xvdg")
    assert [host.choose_name(name) for name in ("/dev/xvdg", "/dev/sdg")] == ["/dev/xvdg", "/dev/sdg"]
    assert not any(disks.attached_volume(f"/dev/{name}", host.sys) for name in ("sdf", "sdg", "xvdg", "no"))
    assert disks.is_instance_store("/dev/sdf", host.sys)


@pytest.mark.parametrize(
    "device", ["/dev/disk/by-diskseq/1", "/dev/disk/by-diskseq/1-part1", "/dev/nvme1n1", BY_NUMBER]
)
@on_loop
async def test_name_that_has_passed_to_the_root_volume_is_rejected(host: Host, device: str) -> None:
    await host.open_record().save(device)
    assert await host.open_record().describe_mismatch(device) == ""
    host.boot(DATA, ROOT, OTHER)
    assert "which is now /dev/nvme0n1" in await host.open_record().describe_mismatch(device)


@pytest.mark.parametrize("device", [*WITH_ID, *REPLACED])
@on_loop
async def test_recorded_disk_is_accepted_under_every_other_name(host: Host, device: str) -> None:
    await host.open_record().save("/dev/nvme1n1")
    assert await host.open_record().describe_mismatch(device) == ""


@on_loop
async def test_volume_that_the_operator_attaches_in_the_place_of_another_is_accepted(host: Host) -> None:
    await host.open_record().save("/dev/sdf")
    host.link("/dev/sdf", "nvme2n1")
    assert await host.open_record().describe_mismatch("/dev/sdf") == ""


@pytest.mark.parametrize(
    ("disk", "own", "other"),
    [("xvdb", "xvdb1", "xvdbb"), ("nvme1n1", "nvme1n1p1", "nvme1n10"), ("sda1", "sda1", "sda14")],
)
def test_longer_kernel_name_is_not_always_a_partition(disk: str, own: str, other: str) -> None:
    assert (disks.is_part_of(own, disk), disks.is_part_of(other, disk)) == (True, False)
