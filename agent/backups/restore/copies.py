"""Opens the filesystems on the temporary volumes of a backup, and mounts them read-only.

Invariants:
- A volume loses its md superblock and its conversion label before its filesystem is opened. Neither mdadm nor
  an agent can then take it for a replica or for a blank disk, even after a reboot.
- The filesystem's signature is visible only on a loop or device-mapper device, which disappears with its last
  user, and so does not survive a reboot.
- The volumes are never assembled as an array.
"""

import os
import secrets
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from agent.backups.restore.account import Purpose
from agent.backups.restore.layout import Layout
from agent.guided import host
from agent.guided.steps import StepError
from recovery_kits.filesystem.mounts import read_mounts
from recovery_kits.mirror.convert.filesystems import UnsupportedFilesystemError, parse_filesystem
from recovery_kits.mirror.convert.layout import BLOCK, LabelError, Segment, parse_label
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.md.superblock import (
    SECTOR,
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    NoLeg,
    inert_superblock,
    parse_superblock,
)


class DamagedBackupError(StepError):
    """A backup cannot be restored because of its content."""

    def __init__(self, text: str) -> None:
        super().__init__(text, "`kage mirror backups` lists the other backups; select one with --backup")


class Copy(NamedTuple):
    """The filesystem of one mirror in a backup."""

    device: str
    type: str  # "xfs" or "ext4"

    def mount_command(self, point: Path, access: str) -> tuple[str, ...]:
        """Return the command that replays the journal and mounts the copy. `access` is "ro" or "rw"."""
        # XFS rejects a UUID that is already mounted, and an ext4 superblock may ask for a panic on errors.
        own = "nouuid" if self.type == "xfs" else "errors=remount-ro"
        return "mount", "-t", self.type, "-o", f"{access},nosuid,nodev,{own}", self.device, str(point)


@contextmanager
def open_copies(
    disks: Mapping[str, Path], cluster: str, former_tags: Mapping[str, str] | None = None
) -> Iterator[dict[str, Copy]]:
    """Yield the filesystem of each mirror of `cluster`, given the temporary volume that has its replica."""
    parts = [(disk, part) for disk in {*disks.values()} for part in _partitions(disk.resolve())]
    legs, problems = dict[tuple[Path, uuid.UUID], tuple[Path, list[Segment]]](), dict[Path, str]()
    for disk, part in parts:
        found = _disarm(part)
        if isinstance(found, str):
            problems[disk] = found
            host.run("wipefs", "--all", "--force", str(part))  # It may repeat the UUID of another filesystem.
        else:
            legs[disk, found[0]] = part, found[1]
    with ExitStack() as stack:
        copies = {}
        for tag, disk in disks.items():
            array = array_uuid(cluster, (former_tags or {}).get(tag, tag))
            if (leg := legs.get((disk, array))) is None:
                reason = problems.get(disk, "it belongs to another mirror")
                raise DamagedBackupError(f"the backup has no replica of {tag}: {reason}")
            try:
                # Other content, such as LVM or btrfs, must stay hidden from udev, which would activate it.
                kind = parse_filesystem(_read(leg[0], leg[1][0].disk_offset, BLOCK)).type
            except UnsupportedFilesystemError as error:
                raise DamagedBackupError(f"cannot read the backup of {tag}: {error}") from error
            copies[tag] = Copy(_map(*leg, stack), kind)
        yield copies


def mount_copies(layout: Layout, copies: Mapping[str, Copy], base: Path, purpose: Purpose) -> None:
    """Mount each copy read-only at its usual path below `base`, which only root can enter."""
    base.mkdir(mode=0o700, parents=True, exist_ok=True)
    host.run(
        "mount", "-t", "tmpfs", "-o", "mode=700,size=1M,nosuid,nodev", _label(layout, purpose), str(base)
    )
    for tag, root in layout.roots.items():
        if tag in copies:  # The mirror may have been added after the backup.
            host.run(*copies[tag].mount_command(_mount_point(base, root), "ro"))
    for source, point in layout.binds if purpose == "files" else ():
        if below(base, source).is_dir():
            host.run("mount", "--bind", str(_mount_point(base, source)), str(_mount_point(base, point)))


def mounted_at(layout: Layout, purpose: Purpose) -> str | None:
    """Return the directory on which `mount_copies` has mounted a backup, or None."""
    return next((item.mount_point for item in read_mounts() if item.source == _label(layout, purpose)), None)


def unmount_copies(layout: Layout, purpose: Purpose) -> None:
    """Undo `mount_copies`, if there is anything to undo."""
    if base := mounted_at(layout, purpose):
        host.run("umount", "--recursive", base)


def below(base: Path, path: Path) -> Path:
    """Return the place of an absolute path in the tree that `mount_copies` has built on `base`."""
    return base / path.relative_to("/")


def _mount_point(base: Path, path: Path) -> Path:
    point = below(base, path)
    if point.resolve() != point:  # The link could lead to any directory of the host.
        raise DamagedBackupError(f"{path} is behind a symbolic link in the backup")
    point.mkdir(parents=True, exist_ok=True)
    return point


def _label(layout: Layout, purpose: Purpose) -> str:
    return f"kagemusha-{purpose}-{layout.name}"


def _partitions(disk: Path) -> list[Path]:
    found = Path("/sys/class/block", disk.name).glob("*/partition")
    return [disk.with_name(item.parent.name) for item in found] or [disk]


def _read(device: Path, offset: int, length: int) -> bytes:
    with device.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), length, offset)


def _disarm(device: Path) -> tuple[uuid.UUID, list[Segment]] | str:
    """Overwrite a replica's identity. Return its array and the extents of its data, or why it has none."""
    with device.open("r+b", buffering=0) as file:
        size = file.seek(0, os.SEEK_END)
        try:
            converted = parse_label(_read(device, 0, BLOCK))
        except LabelError as error:
            return str(error)
        segments = converted.segments(size) if converted else [Segment(0, size, 0)]
        found = parse_superblock(_read(device, segments[0].disk_offset + SUPERBLOCK_AT, SUPERBLOCK_BYTES))
        os.pwrite(file.fileno(), bytes(SUPERBLOCK_AT) + inert_superblock(uuid.uuid4(), "kagemusha-backup"), 0)
        os.fsync(file.fileno())
    if isinstance(found, NoLeg):
        return found.problem
    first, extents = found.data_offset_bytes, []
    for offset, length, disk_offset in segments:
        start, end = max(offset, first), min(offset + length, first + found.size_bytes)
        extents += [Segment(start - first, end - start, disk_offset + start - offset)] if start < end else []
    return (found.array_uuid, extents) if extents else "the volume is too small for its md superblock"


def _map(device: Path, extents: list[Segment], stack: ExitStack) -> str:
    """Return a device that joins the extents. It exists until `stack` is closed and no mount uses it."""
    if len(extents) == 1:
        limits = (f"--offset={extents[0].disk_offset}", f"--sizelimit={extents[0].length}")
        mapped = host.run("losetup", "--find", "--show", *limits, str(device)).strip()
        stack.enter_context(Path(mapped).open("rb"))  # noqa: SIM115
        with suppress(StepError):  # Without direct I/O, a loop device reads only one block at a time.
            host.run("losetup", "--direct-io=on", mapped)
        host.run("losetup", "--detach", mapped)
        return mapped
    name, dmsetup = f"kagemusha-backup-{secrets.token_hex(4)}", ("env", "DM_DISABLE_UDEV=1", "dmsetup")
    table = (f"{at // SECTOR} {size // SECTOR} linear {device} {on // SECTOR}" for at, size, on in extents)
    host.run(*dmsetup, "create", "--concise", f"{name},,,,{','.join(table)}")
    file = stack.enter_context(Path("/dev/mapper", name).open("rb"))  # noqa: SIM115
    host.run(*dmsetup, "remove", "--deferred", name)
    return f"/dev/dm-{os.minor(os.fstat(file.fileno()).st_rdev)}"
