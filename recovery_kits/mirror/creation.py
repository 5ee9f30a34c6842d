"""Makes a disk the first copy of a mirror, or blank: what destroys what was on it.

Keeps: a disk that somebody uses is never touched, and one that isn't blank only if an operator says so.
"""

from __future__ import annotations

from recovery_kits.contract import CommandFailed, Run
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.holders import users
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.spec import MirrorSpec

_MKFS = {"xfs": ("mkfs.xfs", "-q", "-f"), "ext4": ("mkfs.ext4", "-q", "-F")}
_PACKAGES = {"xfs": "xfsprogs", "ext4": "e2fsprogs"}
FILESYSTEMS = tuple(_MKFS)


class Occupied(Exception):
    """The disk must not be touched, and why."""


def require_unused(place: MirrorSpec) -> None:
    """Raise Occupied if anything here uses the disk."""
    if using := users(place.disk_name):
        raise Occupied(f"{place.disk} is in use: {', '.join(using)}; unmount or release it first")


def require_blank(place: MirrorSpec, disk: FoundDisk, *, overwrite: bool) -> None:
    """Raise Occupied for a disk that holds anything, unless that is of no use any more."""
    if disk.holds is DiskContent.UNREADABLE:
        raise Occupied(disk.why)
    if disk.is_converted:
        which = f"{place.tag} {place.node}"
        raise Occupied(
            f"{place.disk} holds a converted filesystem, which create never overwrites; if the conversion "
            f"was interrupted, repeat kage mirror convert {which}; to discard its files: kage mirror wipe "
            f"{which} (for the last complete copy, first: kage mirror unconvert {which})"
        )
    if disk.holds is DiskContent.BLANK or overwrite:
        return
    if disk.filesystem is not None:
        raise Occupied(f"{disk.why}; {place.convert_advice}; if it is of no use, add --overwrite")
    if disk.why:
        raise Occupied(f"{disk.why}; if it is of no use, add --overwrite")
    # An agent that ended during mkfs leaves a copy that can't be told from one with data.
    raise Occupied(
        f"{place.disk} holds a copy of this mirror; if its creation was interrupted, or it is of no use, "
        f"add --overwrite; if it has your data: kage mirror force {place.tag} {place.node}"
    )


async def erase(disk: str, run: Run) -> None:
    """Have nobody find anything on it: wipefs clears magic numbers only, dd the superblock as well."""
    await run("wipefs", "--all", "--", disk)
    await run("dd", "if=/dev/zero", f"of={disk}", "bs=1M", "count=1", "oflag=direct", "conv=fsync")


async def create(
    array: Array, place: MirrorSpec, *, chunk_kib: int | None, filesystem: str | None, run: Run
) -> str:
    """Make the array on a blank disk, with a filesystem if asked; it doesn't run afterwards.

    If mkfs fails the disk is blank again: an array without its filesystem would pass for a complete copy.
    """
    chunk_bytes = None if chunk_kib is None else chunk_kib * 1024
    await array.create(raid_disks=1 + len(place.peers), chunk_bytes=chunk_bytes)
    try:
        if filesystem is not None:
            await _mkfs(filesystem, array.device, run)
    except (CommandFailed, OSError):
        await array.stop()
        await erase(place.disk, run)
        raise
    finally:
        await array.stop()
    inside = f" with {filesystem}" if filesystem else ""
    return f"{place.disk} is the first copy of {place.device}{inside}"


async def _mkfs(filesystem: str, device: str, run: Run) -> None:
    try:
        await run(*_MKFS[filesystem], device)
    except FileNotFoundError as error:
        missing = f"{_MKFS[filesystem][0]} isn't installed: install {_PACKAGES[filesystem]}, and repeat this"
        raise FileNotFoundError(missing) from error
