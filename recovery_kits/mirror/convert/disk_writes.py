"""All direct disk writes of `kage mirror convert` and `unconvert`. Every function performs blocking I/O.

Invariants:
- Each write is durable before the next one starts.
- The commit and the reversal each take effect by changing a single sector, which a disk writes atomically.
  The other sectors of that block are rewritten with their existing content.
- The disk stays open with O_EXCL for an entire sequence of writes, so it cannot be mounted in between, even
  if the caller has timed out.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager

from recovery_kits.mirror.convert.layout import BLOCK, MIB, MOVED_BYTES, Layout, parse_label
from recovery_kits.mirror.md.superblock import SUPERBLOCK_AT

# Written at the offset of md's superblock, because earlier releases treat a disk as blank if it has no
# signature and that block is zero.
_GUARD = b"This disk holds a converted Kagemusha mirror. It is not blank.\n".ljust(BLOCK, b"\0")


class RawDisk:
    """Unbuffered (O_DIRECT), durable I/O on an open disk. Offsets and lengths must be multiples of 4096."""

    def __init__(self, path: str, descriptor: int) -> None:
        self._path, self._descriptor = path, descriptor

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, bypassing the page cache. Raises OSError."""
        with mmap.mmap(-1, length) as buffer:  # O_DIRECT needs aligned memory.
            if os.preadv(self._descriptor, [buffer], offset) != length:
                raise self.error(f"cannot read up to byte {offset + length}: the disk is too small")
            return buffer[:]

    def write(self, offset: int, content: bytes) -> None:
        """Write `content` at `offset`, flush it, and read it back to verify it. Raises OSError."""
        with mmap.mmap(-1, len(content)) as buffer:
            buffer[:] = content
            os.pwritev(self._descriptor, [buffer], offset)
        os.fsync(self._descriptor)
        if self.read(offset, len(content)) != content:
            raise self.error(
                f"write verification failed: the data written at byte {offset} "
                "was different when it was read back"
            )

    def error(self, reason: str) -> OSError:
        """Return an OSError whose message is the disk's path followed by `reason`."""
        return OSError(errno.EIO, f"{self._path}: {reason}")


@contextmanager
def _exclusive(path: str, access: int = os.O_RDWR) -> Iterator[RawDisk]:
    try:
        descriptor = os.open(path, access | os.O_EXCL | os.O_DIRECT | os.O_CLOEXEC)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        reason = f"{path} is in use, perhaps in a container: unmount it there, and run the command again"
        raise OSError(errno.EBUSY, reason) from error
    try:
        yield RawDisk(path, descriptor)
    finally:
        os.close(descriptor)


def read_unused_head(path: str) -> bytes:
    """Return the disk's first block. Raises OSError if the disk is mounted in any mount namespace."""
    with _exclusive(path, os.O_RDONLY) as disk:
        return disk.read(0, BLOCK)


def clear_header(path: str, layout: Layout, planned_head: bytes) -> None:
    """Zero the first MiB of the space for md's header, which may hold random data or an earlier attempt."""
    with _exclusive(path) as disk:
        _require_unchanged(disk, planned_head)
        disk.write(layout.filesystem_end, bytes(MIB))


def commit(path: str, layout: Layout, planned_head: bytes) -> None:
    """Commit the conversion by replacing the filesystem's superblock sector with the conversion label.

    The filesystem's first MiB is copied to its new position after md's header first.
    """
    with _exclusive(path) as disk:
        _require_unchanged(disk, planned_head)
        disk.write(layout.moved_offset, disk.read(0, MOVED_BYTES))  # This also flushes md's header.
        disk.write(0, layout.with_label(planned_head))


def write_guard(path: str, layout: Layout) -> None:
    """Write a marker block to the converted disk, so that an earlier release does not treat it as blank."""
    with _exclusive(path) as disk:
        _require_label(disk, layout)
        if disk.read(SUPERBLOCK_AT, BLOCK) != _GUARD:
            disk.write(SUPERBLOCK_AT, _GUARD)


def revert(path: str, layout: Layout) -> None:
    """Undo a conversion by copying the filesystem's first MiB back, overwriting the label last."""
    with _exclusive(path) as disk:
        _require_label(disk, layout)
        moved = disk.read(layout.moved_offset, MOVED_BYTES)
        disk.write(0, layout.with_label(moved))
        disk.write(0, moved[:BLOCK])


def _require_unchanged(disk: RawDisk, planned_head: bytes) -> None:
    if disk.read(0, BLOCK) != planned_head:
        raise disk.error("the filesystem changed after it was inspected; run the command again")


def _require_label(disk: RawDisk, layout: Layout) -> None:
    if parse_label(disk.read(0, BLOCK)) != layout:
        raise disk.error(
            "the disk's conversion label changed while the command was running; run the command again"
        )
