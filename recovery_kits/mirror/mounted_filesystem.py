"""Measure and grow the xfs or ext filesystem that is mounted from a mirror."""

import asyncio
import errno
import re
from dataclasses import dataclass

from recovery_kits.contract import Run
from recovery_kits.filesystem.mounts import Mount, read_mounts
from recovery_kits.mirror.md.sysfs import SYS_BLOCK
from recovery_kits.sdk.output import read_output

# xfs and ext omit a final block group that is too small, which can leave about 16 MiB unused.
ROUNDING_BYTES = 32 << 20
_TYPES = frozenset({"xfs", "ext2", "ext3", "ext4"})
_XFS_SIZE = re.compile(r"^data\s*=\s*bsize=(\d+)\s+blocks=(\d+)", re.MULTILINE)
_EXT_SIZE = re.compile(r"^Block count:\s*(\d+)$.*?^Block size:\s*(\d+)$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class MountedFilesystem:
    """A mounted filesystem that supports online growth. The methods raise OSError and CommandFailed."""

    mount: Mount
    device: str  # such as "/dev/md127"
    run: Run

    async def size_bytes(self) -> int:
        """Return the filesystem's size including its metadata, which statvfs(3) would omit."""
        if self.mount.type == "xfs":
            command, pattern = ("xfs_growfs", "-n", self.mount.mount_point), _XFS_SIZE
        else:
            command, pattern = ("dumpe2fs", "-h", self.device), _EXT_SIZE
        found = pattern.search(await read_output(self.run, *command, env={"LC_ALL": "C"}))
        if found is None:
            raise OSError(errno.EINVAL, f"`{' '.join(command)}` did not print the size of the filesystem")
        return int(found[1]) * int(found[2])

    async def grow(self) -> None:
        """Grow the mounted filesystem to the size of its device."""
        if self.mount.type == "xfs":
            await self.run("xfs_growfs", self.mount.mount_point)
        else:
            await self.run("resize2fs", self.device)


async def find_filesystem(name: str, run: Run) -> MountedFilesystem | None:
    """Return the xfs or ext filesystem that is mounted from the block device `name`, if there is one."""
    mount = await asyncio.to_thread(_mounted, name)
    return MountedFilesystem(mount, f"/dev/{name}", run) if mount and mount.type in _TYPES else None


def _mounted(name: str) -> Mount | None:
    number = (SYS_BLOCK / name / "dev").read_text().strip()
    return next((mount for mount in read_mounts() if mount.device_number == number), None)
