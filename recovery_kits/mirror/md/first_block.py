"""Writes to the first 4 KiB of a leg, whose sectors hold the kit's notes. Every function blocks.

Invariants:
- A write never reverts the generation mark, which would make the leg look rolled back. Only the source
  rewrites the whole block of an attached leg, and only under the block's lock.
"""

import errno
import mmap
import os
import secrets
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from recovery_kits.mirror.md.raw_disk import RawDisk, open_disk
from recovery_kits.mirror.md.superblock import SUPERBLOCK_AT

_LOCKS: dict[str, threading.Lock] = {}


@contextmanager
def open_first_block(device: str) -> Iterator[RawDisk]:
    """Open a leg, which may be in use, for a read-modify-write of its first block. Raises OSError."""
    with _find_lock(device), open_disk(device, os.O_RDWR) as disk:
        yield disk


def write_sector(device: str, offset: int, sector: bytes, *, is_served: bool = False) -> bool:
    """Durably write 512 bytes, without the read that would wait for an async relay. Raises OSError.

    A disk with larger sectors needs a read-modify-write, which is skipped while it `is_served` to a source.
    Return whether the sector was written.
    """
    try:
        with _find_lock(device):
            _write_directly(device, offset, sector)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        if is_served:
            return False
        with open_first_block(device) as disk:
            block = disk.read(0, SUPERBLOCK_AT)
            disk.write(0, block[:offset] + sector + block[offset + len(sector) :])
    return True


def _write_directly(device: str, offset: int, sector: bytes) -> None:
    descriptor = _open_unwatched(device, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC | os.O_CLOEXEC)
    try:
        with mmap.mmap(-1, len(sector)) as buffer:  # O_DIRECT needs aligned memory.
            buffer[:] = sector
            if os.pwrite(descriptor, buffer, offset) != len(sector):
                raise OSError(errno.EIO, f"a write to {device} at byte {offset} was incomplete")
    finally:
        os.close(descriptor)


def _open_unwatched(device: str, flags: int) -> int:
    """Open a block device through a temporary node, or by its own path if no node can be created.

    udev probes a disk whenever a writer closes its regular node. Those reads would wait for the backlog of
    an async relay, and could time out.
    """
    path = Path(device).resolve()
    status = path.stat()
    if stat.S_ISBLK(status.st_mode):
        node = path.with_name(f".kagemusha-{secrets.token_hex(8)}")
        with suppress(OSError):
            os.mknod(node, stat.S_IFBLK | 0o600, status.st_rdev)
            try:
                return os.open(node, flags)
            finally:
                node.unlink()
    return os.open(device, flags)


def _find_lock(device: str) -> threading.Lock:
    return _LOCKS.setdefault(os.path.realpath(device), threading.Lock())
