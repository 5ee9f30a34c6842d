"""Verified writes of metadata directly to a disk. Every function performs blocking I/O."""

import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager

from agent.system.processes.active_spawns import wait_for_active_spawns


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
def open_disk(path: str, flags: int = os.O_RDWR | os.O_EXCL) -> Iterator[RawDisk]:
    """Open a disk, by default exclusively, so that it cannot be mounted or assembled. Raises OSError."""
    try:
        descriptor = os.open(path, flags | os.O_DIRECT | os.O_CLOEXEC)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        reason = f"{path} is in use, perhaps in a container: unmount it there, and run the command again"
        raise OSError(errno.EBUSY, reason) from error
    try:
        yield RawDisk(path, descriptor)
    finally:
        os.close(descriptor)
        if flags & os.O_EXCL:  # Otherwise, the next step could find the disk busy.
            wait_for_active_spawns()
