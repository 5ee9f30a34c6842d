"""Replaces the filesystem on a mirror with a new one that already has the files of an unfinished restore.

Invariants:
- A device that is mounted, or otherwise in use, is never written to.
- A new filesystem is never empty. mkfs writes the first files before it makes the superblock valid, so after
  a power cut the device either cannot be mounted, or has the marker that blocks the service.
"""

import asyncio
import os
import tempfile
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from agent.guided import host
from agent.guided.hosts.tree_scan import Usage
from agent.guided.steps import StepError
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.filesystem.features import make_filesystem

ERASED_BYTES = 1 << 20  # This covers the superblocks of ext4 and XFS.
USABLE_SHARE = 0.9  # The rest of a device is for a filesystem's own structures.
EXT4_BYTES_PER_INODE = 16_384  # The default of mkfs.


def require_mkfs(filesystem: str) -> None:
    """Raise StepError unless this host can create a filesystem of this type."""
    program = f"mkfs.{filesystem}"
    if find_program(program) is None:
        raise StepError(f"{program} is not installed", f"{install_hint(program)}, and repeat the command")


def device_size(device: str) -> int:
    """Return the size of a block device in bytes."""
    with Path(device).open("rb") as file:
        return file.seek(0, os.SEEK_END)


def require_room(device: str, needed: Usage, original_size: int) -> None:
    """Raise StepError unless a new filesystem can hold the files from a device of `original_size` bytes."""
    size = device_size(device)
    if size < original_size and needed.size > USABLE_SHARE * size:
        text = f"{device} has no room for the backup, which has {needed.size / 1e6:,.0f} MB"
        raise StepError(text, "enlarge the mirror with `kage mirror grow`")


def require_unused(device: str) -> None:
    """Raise OSError if the device is mounted in any namespace."""
    os.close(os.open(device, os.O_RDONLY | os.O_EXCL))


def erase(device: str) -> None:
    """Make the device's filesystem unmountable, so that it cannot be used while mkfs overwrites it."""
    with os.fdopen(os.open(device, os.O_WRONLY | os.O_EXCL), "wb") as file:
        file.write(bytes(ERASED_BYTES))
        file.flush()
        os.fsync(file.fileno())


def create(
    device: str, filesystem: str, files: Mapping[Path, bytes], directories: Collection[Path], *, inodes: int
) -> None:
    """Create a filesystem with private `files` and with `directories`, and room for that many inodes."""

    async def run(*argv: str, **_options: Any) -> str:
        return host.run(*argv)

    with tempfile.TemporaryDirectory() as folder:
        seed = Path(folder, "seed")
        seed.mkdir()
        for directory in directories:
            (seed / directory).mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (seed / name).parent.mkdir(mode=0o700, exist_ok=True)
            (seed / name).write_bytes(content)
        # A discard would mark the whole mirror as changed for a replica that is away.
        if filesystem == "xfs":
            prototype = Path(folder, "prototype")
            prototype.write_text("\n".join(["/dev/null", "0 0", "d--755 0 0", *_list_entries(seed), ""]))
            options = ["-K", "-p", str(prototype)]
        else:
            options = ["-E", "nodiscard", "-d", str(seed)]
            if inodes > USABLE_SHARE * device_size(device) / EXT4_BYTES_PER_INODE:
                options += ["-N", str(2 * inodes)]
        asyncio.run(make_filesystem(filesystem, device, run, options))


def _list_entries(directory: Path) -> Iterator[str]:
    """Yield the lines that describe a directory's entries in a prototype file of mkfs.xfs."""
    for path in sorted(directory.iterdir()):
        if path.is_dir():
            yield f"{path.name} d--{path.stat().st_mode & 0o777:03o} 0 0"
            yield from _list_entries(path)
        else:
            yield f"{path.name} ---600 0 0 {path}"
    yield "$"
