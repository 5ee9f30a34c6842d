"""Identifies the source of a mount, so that two nodes can tell whether they would mount the same data."""

from pathlib import Path

from recovery_kits.contract import Run, Storage
from recovery_kits.filesystem.device import Device, FilesystemParameters
from recovery_kits.sdk.output import read_output


def describe_storage(parameters: FilesystemParameters) -> Storage:
    """Return the directory tree that a filesystem resource provides."""
    return Storage(
        root=parameters.mount_point,
        source=Path(parameters.device) if _has_local_path(parameters) else None,
        volatile=parameters.type in {"tmpfs", "ramfs"},
        read_only="ro" in parameters.flags,
    )


async def source_identity(parameters: FilesystemParameters, run: Run) -> str:
    """Return a text that identifies the mount's source. May raise CommandFailed or OSError."""
    if _has_local_path(parameters):
        command = ("stat", "-L", "--format=inode %i (created %.9W)", "--", parameters.device)
        return (await read_output(run, *command)).strip()
    if not parameters.is_block_device:
        return parameters.device  # The name of a network share is the same on every node.
    device = await Device.find(parameters, run)
    if not device.found:
        return "no device"
    uuid = (await read_output(run, "blkid", "-o", "value", "-s", "UUID", "--", device.path)).strip()
    # Disks that were created from one snapshot have the same UUID, but different serial numbers.
    serials = await read_output(
        run, "lsblk", "--inverse", "--noheadings", "--raw", "--output=SERIAL", "--", device.path
    )
    return " on disk ".join([f"UUID {uuid}", *sorted(set(serials.split()))])


def _has_local_path(parameters: FilesystemParameters) -> bool:
    return parameters.is_bind or parameters.is_image
