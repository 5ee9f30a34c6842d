"""Detects when an unstable device name, such as /dev/nvme1n1, refers to a different disk after a reboot.

The kernel assigns these names at each boot, so EBS volumes can swap them.

Invariants:
- A device is rejected only if the previously used disk is present under another name.
- Only the kernel's information in sysfs is read. No I/O is sent to the disk that is being identified.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from agent.system.atomic_file import replace_file
from agent.system.blocking import BlockingRunner

DISK_TIMEOUT_S = 0.5  # For I/O in the state directory. If a read times out, the device is not rejected.
EBS_MODEL, INSTANCE_STORE_MODEL = "Amazon Elastic Block Store", "Amazon EC2 NVMe Instance Storage"
INSTANCE_STORE_RISK = "is an instance store volume, which EC2 erases when the instance stops or is fenced"
_MAX_SERIAL_LENGTH = 64
_UNSTABLE_NAME = re.compile(r"/dev/(nvme\d+n\d+|(sd|xvd|vd)[a-z]+)(p?\d+)?")
# udev also creates a link that ends in the number of the NVMe namespace, and Amazon Linux one with "-ns-".
_VOLUME = re.compile(r"/nvme-Amazon_Elastic_Block_Store_vol-?([0-9a-f]+)(_\d+|-ns-\d+)?(-part\d+)?$")


def ebs_volume_id(device: str) -> str:
    """Return the ID of the EBS volume that a link in /dev/disk/by-id names, or "" for another path."""
    return f"vol-{match[1]}" if (match := _VOLUME.search(device)) else ""


def is_unstable_name(device: str) -> bool:
    """Return whether a device name, such as /dev/nvme1n1, may refer to a different disk after a reboot."""
    return _UNSTABLE_NAME.fullmatch(device) is not None


def unstable_name_warning(device: str, *, tags: bool = True) -> str:
    """Return the warning for an unstable device name. If `tags` is true, also suggest UUID=… as a
    replacement.
    """
    alternative = f"{'its UUID=… or ' if tags else ''}its link in /dev/disk/by-id"
    return f"{device} may refer to a different disk after a reboot. Use {alternative} instead."


def persistent_id(name: str, sys: Path = Path("/sys")) -> str:
    """Return a persistent ID for a block device such as "nvme1n1p1", or "" if it has none.

    The ID is the disk's WWID or serial number, followed by the partition number for a partition.
    """
    try:
        folder = (sys / "class/block" / name).resolve(strict=True)
    except OSError:
        return ""
    partition = _read_attribute(folder / "partition")
    disk = folder.parent if partition else folder
    candidates = (_read_attribute(disk / attribute) for attribute in ("wwid", "device/wwid", "device/serial"))
    disk_id = next(filter(None, candidates), "")
    return f"{disk_id} {partition}".strip() if disk_id else ""


def volume_serial(device: str, sys: Path = Path("/sys")) -> str:
    """Return the serial number of the disk or partition at the path `device`, or "" if it has none.

    On EBS, this is the volume's ID without its hyphen. Unlike a WWID, it is the same under every kernel.
    """
    folder = (sys / "class/block" / Path(device).resolve().name).resolve()
    disk = folder.parent if (folder / "partition").exists() else folder
    serial = _read_attribute(disk / "device/serial") or ebs_volume_id(device)
    return re.sub(r"[^0-9A-Za-z]", "", serial)[:_MAX_SERIAL_LENGTH]


def disk_models(name: str, sys: Path = Path("/sys")) -> set[str]:
    """Return the models of the disks beneath a block device, which may be a partition or be stacked."""
    folder = (sys / "class/block" / name).resolve()
    disk = folder.parent if (folder / "partition").exists() else folder
    below = (disk_models(entry.name, sys) for entry in disk.glob("slaves/*"))
    return {_read_attribute(disk / "device/model")}.union(*below) - {""}


def is_instance_store(device: str, sys: Path = Path("/sys")) -> bool:
    """Return whether a device is on an NVMe instance store volume. Xen instances do not reveal theirs."""
    return INSTANCE_STORE_MODEL in disk_models(Path(device).resolve().name, sys)


class DiskIdentityRecord:
    """A persistent record of the disk that a resource last used, for detecting swapped device names."""

    def __init__(self, path: Path, log: Callable[[str], None], sys: Path = Path("/sys")) -> None:
        self._path, self._log, self._sys = path, log, sys
        self._disk = BlockingRunner(f"the disk that holds {path}", timeout_s=DISK_TIMEOUT_S)

    async def describe_mismatch(self, device: str, *, tags: bool = True) -> str:
        """Return an error message if the recorded disk now has another name than `device`, and otherwise "".

        If `tags` is true, the message also suggests UUID=… as a stable name.
        """
        if not is_unstable_name(device):
            return ""
        try:
            recorded = (await self._disk.run(self._path.read_text)).strip()
        except (OSError, UnicodeDecodeError):
            return ""
        if not recorded or persistent_id(_name(device), self._sys) == recorded:
            return ""
        devices = [entry.name for entry in (self._sys / "class/block").iterdir()]
        current_name = next((name for name in devices if persistent_id(name, self._sys) == recorded), None)
        if current_name is None:
            return ""
        return (
            f"{device} is not the disk that was used before, which is now /dev/{current_name}. "
            f"{unstable_name_warning(device, tags=tags)}"
        )

    async def save(self, device: str) -> None:
        """Record the disk that `device` refers to as the resource's disk, if the name is unstable. Log any
        failure.
        """
        if not (is_unstable_name(device) and (disk_id := persistent_id(_name(device), self._sys))):
            return
        try:
            await self._disk.run(lambda: self._write(disk_id))
        except OSError as error:
            self._log(f"cannot save the identity of the disk {device} for the next start: {error}")

    def _write(self, disk_id: str) -> None:
        if not self._path.exists() or self._path.read_text().strip() != disk_id:
            replace_file(self._path, disk_id.encode())


def _name(device: str) -> str:
    return Path(device).name


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
