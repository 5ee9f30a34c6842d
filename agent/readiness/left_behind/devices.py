"""Determines whether a resource brings the source of a filesystem to the node that takes over."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from agent.core.ids import Tag
from agent.system.blocking import DiskRunner
from recovery_kits.contract import CommandFailed, Kit, Run
from recovery_kits.filesystem.device import Device
from recovery_kits.sdk.output import read_output

_DEVICE_KITS = ("mirror", "ebs", "lvm")  # These bring block devices, and mount nothing.


async def is_brought(kit: Kit[Any], earlier: Mapping[Tag, Kit[Any]], run: Run, disk: DiskRunner) -> bool:
    """Return, on the owner, whether one of the `earlier` resources provides the source of a filesystem.

    A block device must lie on a mirror or an EBS volume. Any other source is taken to come from a script if
    there is one, because a standby would see only the directory on which that script mounts it.
    May raise OSError.
    """
    if kit.kind != "filesystem" or not kit.parameters.is_block_device:
        return any("disks" in other.brings and other.kind not in _DEVICE_KITS for other in earlier.values())
    if not (names := list(_list_devices(earlier))):
        return False
    path = (await Device.find(kit.parameters, run)).path
    mounted, *moving = await disk.run(lambda: list(map(os.path.realpath, [path, *names])))
    if mounted in moving:
        return True
    with suppress(CommandFailed):  # The kit's own check reports a device that is missing.
        options = ("--inverse", "--noheadings", "--raw", "--paths", "--output=KNAME")
        return not set(moving).isdisjoint((await read_output(run, "lsblk", *options, "--", path)).split())
    return False


async def is_absent(kit: Kit[Any], run: Run) -> bool:
    """Return whether no device of this node has the label or UUID of a filesystem. May raise OSError."""
    return kit.kind == "filesystem" and not (await Device.find(kit.parameters, run)).found


def _list_devices(kits: Mapping[Tag, Kit[Any]]) -> Iterator[str]:
    for tag, kit in kits.items():
        if kit.kind == "mirror":
            yield f"/dev/md/{kit.parameters.name or tag}"
        elif kit.kind == "ebs":
            yield from (str(kit.parameters.device), kit.parameters.device_name)
