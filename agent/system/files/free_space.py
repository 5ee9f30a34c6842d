"""The free space of a filesystem, and every limit by which the agent judges it.

Invariants:
- Free space is what an unprivileged user can write. The blocks that are reserved for root do not count.
- A filesystem that is nearly full is also low on space, so a readiness finding never comes without a warning.
- A figure that a filesystem does not report is never low.
"""

import os
from collections.abc import Iterable
from pathlib import Path

import msgspec

GIB = 1 << 30
# A limit is reached if both less than its fraction and less than its number of bytes are free.
LOW_FRACTION = 0.10
LOW_BYTES = 20 * GIB
NEARLY_FULL_FRACTION = 0.05
NEARLY_FULL_BYTES = GIB
LOW_INODE_FRACTION = 0.05
HYSTERESIS = 1.2  # A filesystem that is low stays so until it has this multiple of the limit.
STAT_FORMAT = "%S %b %f %a %c %d"  # The format for `stat --file-system` that `parse_stat` reads.


class Space(msgspec.Struct, frozen=True, kw_only=True):
    """One measurement of a filesystem."""

    size_bytes: int  # Includes the reserved blocks. It is 0 if the filesystem has no size, such as ramfs.
    used_bytes: int
    free_bytes: int
    inodes: int = 0  # 0 if the filesystem has no fixed number of inodes, such as btrfs.
    free_inodes: int = 0

    @property
    def used_percent(self) -> int:
        """Return the used share of the unreserved space, rounded up as by df(1)."""
        return _percent(self.used_bytes, self.used_bytes + self.free_bytes)

    @property
    def used_inode_percent(self) -> int:
        """Return the used share of the inodes, rounded up as by df(1)."""
        return _percent(self.inodes - self.free_inodes, self.inodes)

    @property
    def is_nearly_full(self) -> bool:
        """Return whether so little space is free that an application may fail to start."""
        return self.free_bytes < min(NEARLY_FULL_BYTES, NEARLY_FULL_FRACTION * self.size_bytes)

    def is_low_on_space(self, *, was_low: bool = False) -> bool:
        """Return whether the free space deserves a warning, given the result of the previous measurement."""
        limit = min(LOW_BYTES, LOW_FRACTION * (self.used_bytes + self.free_bytes))
        return self.is_nearly_full or self.free_bytes < limit * (HYSTERESIS if was_low else 1)

    def is_low_on_inodes(self, *, was_low: bool = False) -> bool:
        """Return whether the free inodes deserve a warning, given the result of the previous measurement."""
        return self.free_inodes < LOW_INODE_FRACTION * self.inodes * (HYSTERESIS if was_low else 1)


def measure_space(path: Path | str) -> Space:
    """Measure the filesystem that holds `path`, or raise OSError. This blocks, possibly forever."""
    found = os.statvfs(path)
    return _to_space(
        (found.f_frsize, found.f_blocks, found.f_bfree, found.f_bavail, found.f_files, found.f_ffree)
    )


def parse_stat(output: str) -> Space:
    """Parse the output of `stat --file-system` in `STAT_FORMAT`. Raise ValueError if it is malformed."""
    return _to_space(map(int, output.split()))


def _to_space(figures: Iterable[int]) -> Space:
    block_bytes, blocks, unused, available, inodes, free_inodes = figures
    # Some network and FUSE filesystems report -1, signed or not, for a figure that they do not know.
    if not (
        block_bytes > 0 and block_bytes * blocks < 1 << 63 and 0 <= unused <= blocks and available <= blocks
    ):
        blocks = unused = available = 0
    if not 0 <= free_inodes <= inodes < 1 << 63:
        inodes = free_inodes = 0
    return Space(
        size_bytes=blocks * block_bytes,
        used_bytes=(blocks - unused) * block_bytes,
        free_bytes=max(0, available) * block_bytes,
        inodes=inodes,
        free_inodes=free_inodes,
    )


def _percent(part: int, whole: int) -> int:
    return -(-100 * part // whole) if whole else 0
