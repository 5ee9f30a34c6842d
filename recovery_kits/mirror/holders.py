"""Find the mounts, swap areas and stacked devices that use a block device. Reads only sysfs and procfs."""

from pathlib import Path

from agent.system.processes import procfs
from agent.system.text import one_line
from recovery_kits.filesystem.mounts import read_mounts

_BLOCK = Path("/sys/class/block")


def users(device: str) -> list[str]:
    """Return a description of each use of `device`, a kernel name such as "md127", and of its partitions.

    Only mounts in this process's mount namespace are found. Callers match the start of a description, which
    is "mounted" for a mount and the holder's kernel name for a stacked device.
    """
    directory = _BLOCK / device
    number = _text(directory / "dev")
    found = [
        f"mounted on {one_line(mount.mount_point)}"
        for mount in read_mounts()
        if mount.device_number == number
    ]
    if f"/dev/{device}" in _swaps():
        found.append("used as swap")
    found += [f"{holder} is stacked on it" for holder in holders(device)]
    for partition in _names(directory):
        if (directory / partition / "partition").exists():
            found += [f"partition {partition}: {use}" for use in users(partition)]
    return found


def holders(device: str) -> list[str]:
    """Return a description of each device that is stacked on `device`."""
    return [_describe_holder(holder) for holder in _names(_BLOCK / device / "holders")]


def mapped_device(name: str, *, on: str | None = None) -> str | None:
    """Return the kernel name, such as "dm-3", of the device-mapper device called `name`, or None.

    If `on` is given, the device must be stacked on the block device with that kernel name.
    """
    devices = _names(_BLOCK if on is None else _BLOCK / on / "holders")
    mapped = (device for device in devices if device.startswith("dm-"))
    return next((device for device in mapped if _text(_BLOCK / device / "dm" / "name") == name), None)


def _describe_holder(holder: str) -> str:
    """Return a holder's kernel name with its device-mapper name, if any: "dm-0 (vg-data)" or "md127"."""
    name = _text(_BLOCK / holder / "dm" / "name")
    return f"{holder} ({one_line(name)})" if name else holder


def _swaps() -> list[str]:
    try:
        return procfs.read_listed_paths(Path("/proc/swaps"))
    except OSError:  # The kernel does not support swapping.
        return []


def _names(directory: Path) -> list[str]:
    try:
        return sorted(entry.name for entry in directory.iterdir())
    except FileNotFoundError:
        return []


def _text(path: Path) -> str:
    try:
        return procfs.read_attribute(path).strip()
    except OSError:  # The device has disappeared, or does not have this attribute.
        return ""
