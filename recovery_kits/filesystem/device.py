"""Parameters of the `filesystem` kit, and matching of the configured device against the mount table.

Invariants:
- The agent process accesses only paths under /dev and /sys in this module, so a hung disk cannot block it.
"""

import os
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.system.processes import procfs
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.filesystem.mounts import Mount, is_below
from recovery_kits.sdk.output import read_output

_TAGS = ("LABEL=", "UUID=", "PARTLABEL=", "PARTUUID=")
# The types that the mount table can list for a network share whose configured type leaves the choice open.
_SHARE_TYPES = {"nfs": ("nfs", "nfs4"), "auto": ("nfs", "nfs4", "cifs")}


@dataclass(frozen=True, kw_only=True)
class FilesystemParameters:
    """Parameters of a resource with `kit = "filesystem"`."""

    device: Annotated[
        str,
        Meta(
            description="The source to mount: a block device, LABEL=…, UUID=…, an image file (with the loop "
            "option), a directory (with the bind option), or any source that mount(8) accepts for the type, "
            "such as tmpfs or nfs.",
            min_length=1,
            examples=["UUID=0a3407de-014b-458b-b5c1-848e92a327a3", "/dev/md/dir1"],
            extra={"safe": True},
        ),
    ]
    mount_point: Annotated[
        Path,
        Meta(description="An existing directory to mount on. The path must not contain a symbolic link."),
    ]
    type: Annotated[
        str,
        Meta(
            description="The filesystem type, as for mount -t. Use none for a bind mount.",
            examples=["xfs"],
            extra={"safe": True},
        ),
    ] = "auto"
    options: Annotated[
        str, Meta(description="Comma-separated mount options, as for mount -o.", examples=["noatime,nodev"])
    ] = "defaults"
    fsck: Annotated[bool, Meta(description="Run fsck -p before mounting. Only for ext2, ext3 and ext4.")] = (
        False
    )
    full: Annotated[
        Literal["warn", "fail"],
        Meta(
            description="The response to a full filesystem: warn raises an alarm, and fail fails the check, "
            "which leads to a failover. A failover rarely helps, because the next node has the same data."
        ),
    ] = "warn"
    holders_grace_ms: Annotated[
        int,
        Meta(
            description="How long to wait for processes to release the filesystem after SIGTERM, and again "
            "after SIGKILL.",
            ge=0,
        ),
    ] = 3_000

    def __post_init__(self) -> None:
        point = str(self.mount_point)
        if point != posixpath.normpath(point) or point == "/":
            raise BadParameter(
                "mount_point", f"{point} is not allowed; use the normalized path of a directory other than /"
            )
        if self.is_bind and not self.device.startswith("/"):
            raise BadParameter(
                "device", f"the bind option requires the absolute path of a directory, not {self.device}"
            )
        if self.is_bind and is_below(self.device, point):
            raise BadParameter("device", f"{self.device} must not be inside the mount point")
        if self.fsck and not self.type.startswith("ext"):
            raise BadParameter(
                "fsck",
                f"fsck is supported only for ext2, ext3 and ext4, not {self.type}; remove the parameter",
            )

    @property
    def flags(self) -> frozenset[str]:
        """Return the mount options as a set."""
        return frozenset(self.options.split(","))

    @property
    def is_bind(self) -> bool:
        """Return whether the resource is a bind mount of a directory."""
        return bool({"bind", "rbind"} & self.flags)

    @property
    def is_block_device(self) -> bool:
        """Return whether `device` names a block device, either by path or by a tag such as UUID=."""
        by_name = self.device.startswith(("/dev/", "//dev/", *_TAGS))
        # For CIFS, //dev/NAME is a share on a host that is named "dev".
        return by_name and not self.is_bind and self.type != "cifs"

    @property
    def is_image(self) -> bool:
        """Return whether `device` is an image file, for which mount(8) sets up a loop device."""
        is_path = self.device.startswith("/") and not self.device.startswith("//")  # //HOST/NAME is a share.
        return is_path and not self.is_bind and not self.is_block_device


class Device:
    """The configured mount source, with a tag such as LABEL= or UUID= resolved to its current device path."""

    def __init__(self, parameters: FilesystemParameters, path: str, *, found: bool = True) -> None:
        self._parameters, self.path, self.found = parameters, path, found
        self._number = _block_number(path) if parameters.is_block_device and found else None

    @classmethod
    async def find(cls, parameters: FilesystemParameters, run: Run) -> Device:
        """Resolve the configured device, using findfs(8) if it is a tag such as LABEL= or UUID=.

        The result's `found` is False if no device has the tag. Raises OSError if findfs cannot be run.
        """
        if not (parameters.is_block_device and parameters.device.startswith(_TAGS)):
            return cls(parameters, parameters.device)
        try:
            return cls(parameters, (await read_output(run, "findfs", parameters.device)).strip())
        except CommandFailed:
            return cls(parameters, parameters.device, found=False)

    def filter_mounts(self, mounts: Sequence[Mount]) -> list[Mount]:
        """Return the entries of `mounts` that are mounts of this device."""
        if self._parameters.is_bind:
            origin = self._bind_origin(mounts)
            return [mount for mount in mounts if (mount.device_number, mount.root) == origin]
        return [mount for mount in mounts if self._matches(mount)]

    def _matches(self, mount: Mount) -> bool:
        if self._parameters.is_image:
            return mount.source.startswith("/dev/loop") and _backing_file(mount.source) == self.path
        if self._parameters.is_block_device:
            # Compare the paths as well, because btrfs reports its own device numbers.
            return mount.device_number == self._number or (
                mount.source.startswith("/dev/")
                and os.path.realpath(mount.source) == os.path.realpath(self.path)
            )
        configured = self._parameters.type
        return mount.source == self.path and mount.type in _SHARE_TYPES.get(configured, (configured,))

    def _bind_origin(self, mounts: Sequence[Mount]) -> tuple[str, str]:
        """Return the device number and root path that a bind mount of this directory has in the mount table.

        The result is computed from `mounts` alone, without accessing the directory.
        """
        enclosing = [mount for mount in mounts if mount.covers(self.path)]
        if not enclosing:
            return "", ""
        longest = max(len(mount.mount_point) for mount in enclosing)
        mount = next(mount for mount in reversed(enclosing) if len(mount.mount_point) == longest)
        relative = posixpath.relpath(self.path, mount.mount_point)
        return mount.device_number, posixpath.normpath(posixpath.join(mount.root, relative))


def _block_number(path: str) -> str | None:
    """Return the device number of `path` as "MAJOR:MINOR", or None if the path cannot be accessed."""
    try:
        number = Path(path).stat().st_rdev
    except OSError:
        return None
    return f"{os.major(number)}:{os.minor(number)}"


def _backing_file(loop: str) -> str:
    try:
        return procfs.read_attribute(Path(f"/sys/block/{posixpath.basename(loop)}/loop/backing_file"))
    except OSError:
        return ""
