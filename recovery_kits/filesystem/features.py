"""The on-disk features of xfs and ext4: those that a filesystem has, and those that a new one gets.

The baseline is Linux 5.14, the oldest kernel that can run a mirror.

Sources: the kernel's fs/xfs/libxfs/xfs_format.h and Documentation/filesystems/ext4/super.rst.
"""

import re
import struct
from collections.abc import Iterator, Mapping, Sequence

from recovery_kits.contract import Run
from recovery_kits.linux.disk_format import FormatFeature
from recovery_kits.sdk.output import read_output

_HEAD_BYTES = 2048
_XFS_VERSION_AT, _XFS_FEATURES_AT, _EXT_FEATURES_AT = 101, 212, 1024 + 96
_XFS_WITH_FEATURE_FLAGS = 5

# Each table maps a flag to the fields of its FormatFeature. Every kernel supports the flags of `_..._BASE`.
_Flags = Mapping[int, tuple[str, ...]]
_XFS_RO_BASE, _XFS_BASE, _EXT_RO_BASE, _EXT_BASE = 0x7, 0x17, 0xB67F, 0x1E7D6
_XFS_RO: _Flags = {0x8: ("inobtcount", "5.10")}
_XFS: _Flags = {
    0x8: ("bigtime", "5.10"),
    0x20: ("nrext64", "5.19"),
    0x40: ("exchange", "6.10"),
    0x80: ("parent", "6.10"),
    0x100: ("metadir", "6.13"),
}
# ext4 sets the flag of orphan_file only while it is mounted, so an older kernel fails only after a crash.
_EXT_RO: _Flags = {0x100: ("quota", "3.6", "CONFIG_QUOTA"), 0x10000: ("orphan_file", "5.15")}
_EXT: _Flags = {0x20000: ("casefold", "5.2", "CONFIG_UNICODE")}

_NEW_EXT4 = (
    "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,large_file,"
    "huge_file,dir_nlink,extra_isize,metadata_csum"
)
_NOT_IN_NEW_XFS = {"nrext64": "-i", "exchange": "-i", "parent": "-n", "metadir": "-m", "rmapbt": "-m"}


async def make_filesystem(filesystem: str, device: str, run: Run, extra: Sequence[str] = ()) -> None:
    """Create an xfs or ext4 filesystem that the baseline kernel can mount, whatever mkfs defaults to."""
    if filesystem == "ext4":
        # Larger flex groups leave fewer scattered blocks for a mirror's first resync to copy.
        await run("mkfs.ext4", "-q", "-F", "-G", "64", "-O", _NEW_EXT4, *extra, device)
        return
    # mkfs.xfs rejects the name of a feature that it does not know, so a dry run lists those that are on.
    enabled = re.findall(r"(\w+)=1\b", await read_output(run, "mkfs.xfs", "-N", "-f", device))
    options = [
        word for name, flag in _NOT_IN_NEW_XFS.items() if name in enabled for word in (flag, f"{name}=0")
    ]
    await run("mkfs.xfs", "-q", "-f", *options, *extra, device)


async def read_features(filesystem: str, device: str, run: Run) -> tuple[FormatFeature, ...]:
    """Return the features that could keep a kernel from mounting `device`. Other types have none."""
    if filesystem not in {"xfs", "ext2", "ext3", "ext4"}:
        return ()
    head = bytes.fromhex(await read_output(run, "od", "-An", "-v", "-tx1", f"-N{_HEAD_BYTES}", "--", device))
    return tuple(
        FormatFeature(f"the {filesystem} feature {name}", *needs)
        for name, *needs in (_parse_xfs(head) if filesystem == "xfs" else _parse_ext(head))
    )


def _parse_xfs(head: bytes) -> Iterator[tuple[str, ...]]:
    if head[_XFS_VERSION_AT] & 0xF < _XFS_WITH_FEATURE_FLAGS:
        yield "crc=0 (version 4)", "2.6", "CONFIG_XFS_SUPPORT_V4"
        return
    read_only, incompatible = struct.unpack_from(">II", head, _XFS_FEATURES_AT)
    yield from _describe_flags(read_only & ~_XFS_RO_BASE, _XFS_RO, "ro_compat")
    yield from _describe_flags(incompatible & ~_XFS_BASE, _XFS, "incompat")


def _parse_ext(head: bytes) -> Iterator[tuple[str, ...]]:
    incompatible, read_only = struct.unpack_from("<II", head, _EXT_FEATURES_AT)
    yield from _describe_flags(read_only & ~_EXT_RO_BASE, _EXT_RO, "ro_compat")
    yield from _describe_flags(incompatible & ~_EXT_BASE, _EXT, "incompat")


def _describe_flags(flags: int, known: _Flags, field: str) -> Iterator[tuple[str, ...]]:
    for flag in (1 << bit for bit in range(flags.bit_length())):
        if flags & flag:
            yield known.get(flag, (f"{field} {flag:#x}",))
