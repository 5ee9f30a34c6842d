"""Read the size and state of an ext2/3/4 or xfs filesystem from its superblock.

Sources of the layouts: the kernel's Documentation/filesystems/ext4/super.rst, and struct xfs_dsb in
fs/xfs/libxfs/xfs_format.h.
"""

import struct
from dataclasses import dataclass
from typing import Final

from recovery_kits.mirror.convert.layout import BLOCK, HEADER_BYTES, MIB, MOVED_BYTES, Layout

CONVERTIBLE: Final = frozenset({"ext2", "ext3", "ext4", "xfs"})  # the type names that wipefs(8) prints

_EXT_OFFSET = 1024
_EXT_MAGIC = 0xEF53
_EXT_VALID, _EXT_ERRORS = 0x1, 0x2  # s_state
_EXT_HAS_JOURNAL = 0x4  # s_feature_compat
_EXT_NEEDS_RECOVERY, _EXT_IS_JOURNAL, _EXT_64BIT = 0x4, 0x8, 0x80  # s_feature_incompat
_EXT_MAX_BLOCK_SHIFT = 6
_XFS_BLOCK_SIZES = frozenset(512 << shift for shift in range(8))


class UnsupportedFilesystemError(Exception):
    """The filesystem's size cannot be determined, or part of it is on another device."""


@dataclass(frozen=True, kw_only=True)
class Filesystem:
    """The properties of an existing filesystem that are needed to convert its disk into a mirror's leg."""

    type: str  # "xfs", or "ext4" for ext2, ext3 and ext4
    size_bytes: int
    superblock_offset: int  # the offset of the sector that contains the magic number
    clean: bool | None  # whether it was unmounted cleanly; None for xfs, where only the log shows that

    @property
    def layout(self) -> Layout:
        """Return the on-disk layout that converting this filesystem's disk would produce."""
        end = max(-(-self.size_bytes // MIB) * MIB, 2 * MOVED_BYTES)
        return Layout(label_offset=self.superblock_offset, filesystem_end=end, header_bytes=HEADER_BYTES)

    def enlargement_advice(self, disk_bytes: int) -> str:
        """Return advice to enlarge the disk if `disk_bytes` is too small for the conversion, or ""."""
        if (missing := self.layout.min_disk_bytes - disk_bytes) <= 0:
            return ""
        return f"enlarge the disk by at least {-(-missing // MIB)} MiB without growing the filesystem"


def parse_filesystem(head: bytes) -> Filesystem:
    """Parse the filesystem superblock in `head`, a disk's first block. Raises UnsupportedFilesystemError."""
    if len(head) >= BLOCK:
        if head.startswith(b"XFSB"):
            return _parse_xfs(head)
        if struct.unpack_from("<H", head, _EXT_OFFSET + 56)[0] == _EXT_MAGIC:
            return _parse_ext(head[_EXT_OFFSET:])
    raise UnsupportedFilesystemError("the disk has no ext4 or xfs superblock")


def _parse_xfs(superblock: bytes) -> Filesystem:
    block_bytes, blocks, realtime_blocks = struct.unpack_from(">IQQ", superblock, 4)
    (log_start,) = struct.unpack_from(">Q", superblock, 48)
    if block_bytes not in _XFS_BLOCK_SIZES or not blocks:
        raise UnsupportedFilesystemError("the xfs superblock is damaged")
    if realtime_blocks or not log_start:
        raise UnsupportedFilesystemError("the xfs filesystem has a log or realtime section on another device")
    return Filesystem(type="xfs", size_bytes=block_bytes * blocks, superblock_offset=0, clean=None)


def _parse_ext(superblock: bytes) -> Filesystem:
    def word(offset: int) -> int:
        return int.from_bytes(superblock[offset : offset + 4], "little")

    (state,) = struct.unpack_from("<H", superblock, 58)
    block_shift, compatible, incompatible, journal_inode = word(24), word(92), word(96), word(224)
    blocks = word(4) | (word(336) << 32 if incompatible & _EXT_64BIT else 0)
    if block_shift > _EXT_MAX_BLOCK_SHIFT or not blocks:
        raise UnsupportedFilesystemError("the ext4 superblock is damaged")
    if incompatible & _EXT_IS_JOURNAL or (compatible & _EXT_HAS_JOURNAL and not journal_inode):
        raise UnsupportedFilesystemError("the ext4 filesystem has its data and journal on different devices")
    clean = state & (_EXT_VALID | _EXT_ERRORS) == _EXT_VALID and not incompatible & _EXT_NEEDS_RECOVERY
    return Filesystem(
        type="ext4", size_bytes=blocks << (10 + block_shift), superblock_offset=_EXT_OFFSET, clean=clean
    )
