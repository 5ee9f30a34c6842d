"""Relates the names of a block device to each other, to its EBS volume, and to the disk of an earlier boot.

An EBS volume on a Nitro instance has these names, each with a suffix for a partition:
- Links in /dev/disk/by-id that contain the volume's ID. They mean the same disk on every host.
- Links to the place of its attachment: one in /dev/disk/by-path, and with amazon-ec2-utils one like /dev/sdf.
- Names that the kernel assigns at each boot, so that volumes can swap them: /dev/nvme1n1, and links in
  /dev/block and /dev/disk/by-diskseq. On other hosts, /dev/sdf and /dev/xvdf are such names too.

Invariants:
- A device is rejected only if the previously used disk is present under another name.
- Only the kernel's information in sysfs is read. No I/O is sent to the disk that is being identified.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path

from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file

DISK_TIMEOUT_S = 0.5  # For I/O in the state directory. If a read times out, the device is not rejected.
EBS_MODEL, INSTANCE_STORE_MODEL = "Amazon Elastic Block Store", "Amazon EC2 NVMe Instance Storage"
INSTANCE_STORE_RISK = "is an instance store volume, which EC2 erases when the instance stops or is fenced"
BY_ID = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"  # The NVMe serial completes udev's link.
_BY_PATH = "/dev/disk/by-path/"
_NUMBERED_LINK = re.compile(r"/dev/block/\d+:\d+|/dev/disk/by-diskseq/\d+(-part\d+)?")
_MAX_SERIAL_LENGTH = 64
_UNSTABLE_NAME = re.compile(rf"/dev/(nvme\d+n\d+|(sd|xvd|vd)[a-z]+)(p?\d+)?|{_NUMBERED_LINK.pattern}")
_SERIAL = re.compile(r"vol-?([0-9a-f]+)")
# udev also creates a link that ends in the NVMe namespace's number, and amazon-ec2-utils one with "-ns-".
_VOLUME = re.compile(rf"/nvme-Amazon_Elastic_Block_Store_{_SERIAL.pattern}(?:_\d+|-ns-\d+)?(-part\d+)?$")
# This WWID consists of Amazon's PCI vendor ID, the serial number and model in hexadecimal, and the namespace.
_WWID = re.compile(rf"/nvme-nvme\.1d0f-((?:[0-9a-f]{{2}})+)-{EBS_MODEL.encode().hex()}-[0-9a-f]+(-part\d+)?$")


def ebs_volume_id(device: str) -> str:
    """Return the ID of the EBS volume that a link in /dev/disk/by-id names, or "" for another path."""
    return _parse_link(device)[0]


def ebs_link(volume: str) -> str:
    """Return the standard link of an EBS volume, which udev creates on every Nitro instance."""
    return BY_ID + volume.replace("-", "")


def normalize_name(device: str) -> str:
    """Return the standard link for any link that contains an EBS volume's ID, and another path unchanged."""
    volume, partition = _parse_link(device)
    return ebs_link(volume) + partition if volume else device


def attached_volume(device: str, sys: Path = Path("/sys")) -> str:
    """Return the ID of the EBS volume behind a disk or partition of this host, or "" for any other."""
    disk = _find_disk(_name(device), sys)
    is_ebs = _read_attribute(disk / "device/model") == EBS_MODEL
    return _parse_serial(_read_attribute(disk / "device/serial")) if is_ebs else ""


def choose_name(device: str, links: Path = Path("/dev/disk/by-id")) -> str:
    """Return the name under which to configure the disk `device` of this host.

    A link in `links` replaces an unstable name. The link with an EBS volume's ID also replaces a name that
    depends on the volume's PCI address or on the kernel's version.
    """
    aliases = sorted(str(link) for link in links.glob("*") if is_same_device(str(link), device))
    # The standard link is the shortest of those with the volume's ID.
    standard = min(filter(_VOLUME.search, aliases), key=len, default="")
    if standard and (is_unstable_name(device) or device.startswith(_BY_PATH) or _WWID.search(device)):
        return standard
    return aliases[0] if aliases and is_unstable_name(device) else device


def may_have_become(device: str, configured: str) -> bool:
    """Return whether `configured` is an alias of `device`, or a name that `choose_name` may have given it.

    The names may be those of another host, or of an earlier boot.
    """
    is_place = device.startswith(_BY_PATH) and bool(ebs_volume_id(configured))
    return is_place or is_unstable_name(device) or normalize_name(device) == normalize_name(configured)


def is_same_device(first: str, second: str) -> bool:
    """Return whether two paths lead to the same device on this host now."""
    return _resolve(first) == _resolve(second)


def is_part_of(name: str, disk: str) -> bool:
    """Return whether the kernel name `name` is `disk` or a partition of it, unlike xvdbb for xvdb."""
    partition = r"(p\d+)?" if disk[-1:].isdigit() else r"\d*"
    return re.fullmatch(re.escape(disk) + partition, name) is not None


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
    serial = _read_attribute(_find_disk(_name(device), sys) / "device/serial") or ebs_volume_id(device)
    return re.sub(r"[^0-9A-Za-z]", "", serial)[:_MAX_SERIAL_LENGTH]


def disk_models(name: str, sys: Path = Path("/sys")) -> set[str]:
    """Return the models of the disks beneath a block device, which may be a partition or be stacked."""
    disk = _find_disk(name, sys)
    below = (disk_models(entry.name, sys) for entry in disk.glob("slaves/*"))
    return {_read_attribute(disk / "device/model")}.union(*below) - {""}


def is_instance_store(device: str, sys: Path = Path("/sys")) -> bool:
    """Return whether a device is on an NVMe instance store volume. Xen instances do not reveal theirs."""
    return INSTANCE_STORE_MODEL in disk_models(_name(device), sys)


class DiskIdentityRecord:
    """A persistent record of the disk that a resource last used, for detecting swapped device names."""

    def __init__(self, path: Path, log: Callable[[str], None], sys: Path = Path("/sys")) -> None:
        self._path, self._log, self._sys = path, log, sys
        self._disk = BlockingRunner(f"the disk that holds {path}", timeout_s=DISK_TIMEOUT_S)

    async def describe_mismatch(self, device: str, *, tags: bool = True) -> str:
        """Return an error message if the recorded disk now has another name than `device`, and otherwise "".

        If `tags` is true, the message also suggests UUID=… as a stable name.
        """
        if not _is_assigned_at_boot(device):
            return ""
        try:
            recorded = (await self._disk.run(self._path.read_text)).strip()
        except OSError, UnicodeDecodeError:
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
        if not (_is_assigned_at_boot(device) and (disk_id := persistent_id(_name(device), self._sys))):
            return
        try:
            await self._disk.run(lambda: self._write(disk_id))
        except OSError as error:
            self._log(f"cannot save the identity of the disk {device} for the next start: {error}")

    def _write(self, disk_id: str) -> None:
        if not self._path.exists() or self._path.read_text().strip() != disk_id:
            replace_file(self._path, disk_id.encode())


def _is_assigned_at_boot(device: str) -> bool:
    """Return whether the kernel has chosen a name. A link like /dev/sdf is the operator's choice."""
    return is_unstable_name(device) and (
        _NUMBERED_LINK.fullmatch(device) is not None or _name(device) == Path(device).name
    )


def _parse_link(device: str) -> tuple[str, str]:
    """Return the ID of the EBS volume in a link's name, and the suffix of its partition. Either may be ""."""
    if match := _VOLUME.search(device):
        return f"vol-{match[1]}", match[2] or ""
    if match := _WWID.search(device):
        return _parse_serial(bytes.fromhex(match[1]).decode("latin-1")), match[2] or ""
    return "", ""


def _parse_serial(serial: str) -> str:
    return f"vol-{match[1]}" if (match := _SERIAL.fullmatch(serial)) else ""


def _find_disk(name: str, sys: Path) -> Path:
    """Return the sysfs directory of the whole disk, given the kernel name of a disk or of a partition."""
    folder = (sys / "class/block" / name).resolve()
    return folder.parent if (folder / "partition").exists() else folder


def _name(device: str) -> str:
    return _resolve(device).name


def _resolve(device: str) -> Path:
    return Path(os.path.realpath(device))  # Unlike `Path.resolve`, this never raises an error for a loop.


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
