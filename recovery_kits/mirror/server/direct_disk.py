"""Concurrent, durable disk I/O with the kernel's native AIO.

A write through the page cache has no status of its own: Linux reports a writeback error once per open file,
so concurrent writers can see a failed write succeed. With O_DIRECT and O_DSYNC each write goes to the device
with FUA and completes with its own result.

Source: io_setup(2), io_submit(2), io_getevents(2), include/uapi/linux/aio_abi.h.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import struct
from collections import defaultdict
from pathlib import Path

# io_setup, io_submit and io_getevents. The C library has no wrappers for them.
_SYSTEM_CALLS = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4), "riscv64": (0, 2, 4)}
_IOCB = struct.Struct("=QIIHhIQQqQII")
_EVENT = struct.Struct("=Q8xq8x")  # the caller's tag, and the number of bytes or a negative errno
_PREAD, _PWRITE = 0, 1
_NOTIFY_EVENTFD = 1
_BLKSSZGET = 0x1268  # linux/fs.h
_FILE_SECTOR_BYTES = 512
_MAX_IDLE_BUFFER_BYTES = 16 << 20

_syscall = ctypes.CDLL(None, use_errno=True).syscall
_syscall.argtypes, _syscall.restype = [ctypes.c_long] * 6, ctypes.c_long


class Buffer:
    """Page-aligned memory, as direct I/O requires."""

    __slots__ = ("address", "view")

    def __init__(self, size_bytes: int) -> None:
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
        self.view = memoryview(memory)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(memory))


class BufferPool:
    """A bounded cache of buffers, whose sizes are powers of two. Fresh memory costs a fault per page."""

    def __init__(self) -> None:
        self._idle = defaultdict[int, list[Buffer]](list)
        self._idle_bytes = 0

    def acquire(self, length: int) -> Buffer:
        """Return a buffer of at least `length` and less than twice `length` bytes, or of one page."""
        size = max(1 << (length - 1).bit_length(), mmap.PAGESIZE)
        if not self._idle[size]:
            return Buffer(size)
        self._idle_bytes -= size
        return self._idle[size].pop()

    def release(self, buffer: Buffer) -> None:
        """Take back a buffer that the kernel no longer uses."""
        size = len(buffer.view)
        if self._idle_bytes + size > _MAX_IDLE_BUFFER_BYTES:  # the workload's sizes have changed
            self._idle.clear()
            self._idle_bytes = 0
        if size <= _MAX_IDLE_BUFFER_BYTES:
            self._idle[size].append(buffer)
            self._idle_bytes += size


class DirectDisk:
    """An open disk with up to `depth` operations in flight. It stays open until the process exits.

    The caller gives each operation in flight a distinct tag below `depth`. Offsets and lengths are multiples
    of `sector_bytes`. A regular file is also accepted; the kernel then performs one operation at a time.
    """

    def __init__(self, path: str, depth: int) -> None:
        """Open the disk. Raises OSError."""
        machine = os.uname().machine
        if machine not in _SYSTEM_CALLS:
            raise OSError(errno.ENOSYS, f"asynchronous I/O is not supported on {machine}")
        io_setup, self._io_submit, self._io_getevents = _SYSTEM_CALLS[machine]
        direct = os.O_DIRECT if Path(path).is_block_device() else 0
        self._descriptor = os.open(path, os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC | direct)
        self.sector_bytes = _FILE_SECTOR_BYTES
        if direct:
            (self.sector_bytes,) = struct.unpack("=i", fcntl.ioctl(self._descriptor, _BLKSSZGET, bytes(4)))
        size = os.lseek(self._descriptor, 0, os.SEEK_END)
        self.size_bytes = size - size % self.sector_bytes
        context = ctypes.c_long()
        if _syscall(io_setup, depth, ctypes.addressof(context), 0, 0, 0) < 0:
            number = ctypes.get_errno()
            hint = "; raise the sysctl fs.aio-max-nr" if number == errno.EAGAIN else ""
            raise OSError(number, f"io_setup failed: {os.strerror(number)}{hint}")
        self._context, self._depth = context.value, depth
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._iocbs, self._events = Buffer(depth * _IOCB.size), Buffer(depth * _EVENT.size)
        self._batch = (ctypes.c_uint64 * depth)()  # the addresses of the iocbs to submit
        self._queued = 0
        self._rejected = list[tuple[int, int]]()  # the results of operations that io_submit did not take

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when `reap` has results."""
        return self._eventfd

    def queue(self, tag: int, buffer: Buffer, offset: int, length: int, *, write: bool) -> None:
        """Add an operation to the next `submit`. The buffer must stay alive until its result is reaped."""
        at, opcode = tag * _IOCB.size, _PWRITE if write else _PREAD
        operation = (opcode, 0, self._descriptor, buffer.address, length, offset)
        _IOCB.pack_into(self._iocbs.view, at, tag, 0, 0, *operation, 0, _NOTIFY_EVENTFD, self._eventfd)
        self._batch[self._queued] = self._iocbs.address + at
        self._queued += 1

    def submit(self) -> None:
        """Start the queued operations. The call blocks while the device's own queue is full."""
        done = 0
        while done < self._queued:
            remaining = ctypes.addressof(self._batch) + 8 * done
            count = _syscall(self._io_submit, self._context, self._queued - done, remaining, 0, 0)
            if count < 0:  # the error is that of the first operation
                tag = (self._batch[done] - self._iocbs.address) // _IOCB.size
                self._rejected.append((tag, -ctypes.get_errno()))
                os.eventfd_write(self._eventfd, 1)
                count = 1
            done += count
        self._queued = 0

    def reap(self) -> list[tuple[int, int]]:
        """Return the tag and the result of each completed operation: its bytes, or a negative errno.

        Call it only when `fileno` is readable. Raises OSError.
        """
        os.eventfd_read(self._eventfd)
        count = _syscall(self._io_getevents, self._context, 0, self._depth, self._events.address, 0)
        if count < 0:
            raise OSError(ctypes.get_errno(), "io_getevents failed")
        results, self._rejected = self._rejected, []
        results += _EVENT.iter_unpack(self._events.view[: count * _EVENT.size])
        return results
