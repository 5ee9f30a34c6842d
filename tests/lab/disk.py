"""A guest's simulated disk: a raw image behind a volatile write cache, with fault injection.

Invariants:
- A write is durable once a later flush has been acknowledged.
- A power cut can lose the writes since the last flush, up to the most recent CACHE_BYTES. Each write is kept
  or lost as a whole.
- A hanging disk does not reply, a slow disk replies late, a failing disk returns an error for every request,
  and a full disk returns an error for every write.

The test process serves the disk to QEMU by NBD over a Unix socket, so that the test controls what a power cut
loses. Killing QEMU alone would lose nothing, because the host's page cache holds every write.
"""

import errno
import os
import random
import socket
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from tests.lab.nbd import Command, Connection, Request

CACHE_BYTES = 128 * 1024 * 1024
STOP_TIMEOUT_S = 30.0
SLOW_S = 0.5


class DiskFault(Enum):
    """A fault that can be injected into a simulated disk."""

    NONE = auto()
    FAIL = auto()  # Every request fails with EIO and changes nothing.
    FULL = auto()  # Writes fail with ENOSPC, as on exhausted thin-provisioned storage.
    HANG = auto()  # Requests are held until the fault is cleared.
    SLOW = auto()  # Each request is delayed by `slow_s`, one after the other.


# Returns whether the unflushed write with this index (0 is the oldest) survives a power cut.
KeepPolicy = Callable[[int], bool]


def nothing(_index: int) -> bool:
    """Keep no unflushed write in a power cut."""
    return False


def everything(_index: int) -> bool:
    """Keep every unflushed write, as when the guest crashes but its disk stays powered."""
    return True


def some(seed: int) -> KeepPolicy:
    """Return a policy that keeps a random half of the unflushed writes in a power cut, determined by
    `seed`.
    """
    rng = random.Random(seed)
    return lambda _index: rng.random() < 0.5


@dataclass(frozen=True)
class _Write:
    offset: int
    before: bytes  # The data that the write overwrote.
    after: bytes


class Disk:
    """A disk image that is served over NBD to at most one QEMU process at a time."""

    def __init__(self, image: Path, size_mb: int) -> None:
        self.image = image
        self.slow_s = SLOW_S
        self._size_bytes = size_mb << 20
        with image.open("ab") as file:
            file.truncate(self._size_bytes)
        self._unflushed: deque[_Write] = deque()
        self._unflushed_bytes = 0
        self._fault = DiskFault.NONE
        self._stopping = False
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._listener: socket.socket | None = None

    def replace(self, size_bytes: int) -> None:
        """Replace the disk with a blank one of the given size. The guest must be powered off."""
        assert self._thread is None, f"{self.image} is plugged in"
        self._size_bytes = size_bytes
        self.image.write_bytes(b"")
        with self.image.open("ab") as file:
            file.truncate(size_bytes)

    def plug_in(self, path: Path) -> None:
        """Start serving the disk to a single client on the Unix socket `path`, and clear any injected
        fault.
        """
        assert self._thread is None, f"{self.image} is plugged in"
        self._fault, self._stopping = DiskFault.NONE, False
        path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen(1)
        self._thread = threading.Thread(
            target=self._serve, args=(self._listener,), name=str(path), daemon=True
        )
        self._thread.start()

    def unplug(self, keep: KeepPolicy = everything) -> None:
        """Stop serving after the client has exited, and roll back the unflushed writes that `keep`
        rejects.
        """
        if self._thread is None or self._listener is None:
            return
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._listener.shutdown(socket.SHUT_RDWR)  # Interrupts accept() if no client ever connected.
        self._thread.join(STOP_TIMEOUT_S)
        assert not self._thread.is_alive(), f"{self.image} is still in use"
        self._listener.close()
        self._thread = self._listener = None
        self._drop_unflushed(keep)

    def set_fault(self, fault: DiskFault) -> None:
        """Inject a fault for all further requests, or clear it with `DiskFault.NONE`."""
        with self._changed:
            self._fault = fault
            self._changed.notify_all()

    def _serve(self, listener: socket.socket) -> None:
        try:
            client, _ = listener.accept()
        except OSError:
            return  # The disk was unplugged before a client connected.
        file = os.open(self.image, os.O_RDWR | os.O_CLOEXEC)
        try:
            with client:
                connection = Connection(client, self._size_bytes)
                if connection.negotiate():
                    self._serve_requests(connection, file)
        except EOFError, ConnectionError:
            return  # QEMU has exited, for example in a power cut.
        finally:
            os.close(file)

    def _serve_requests(self, connection: Connection, file: int) -> None:
        while (request := connection.receive()).command is not Command.DISCONNECT:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._stopping or self._fault is not DiskFault.SLOW, self.slow_s
                )
                self._changed.wait_for(lambda: self._stopping or self._fault is not DiskFault.HANG)
                if self._stopping:
                    return
                fault = self._fault
            if fault is DiskFault.FAIL:
                connection.reply(request, error=errno.EIO)
            elif fault is DiskFault.FULL and request.command is Command.WRITE:
                connection.reply(request, error=errno.ENOSPC)
            else:
                connection.reply(request, self._execute(request, file))

    def _execute(self, request: Request, file: int) -> bytes:
        match request.command:
            case Command.READ:
                return os.pread(file, request.length, request.offset)
            case Command.WRITE:
                self._write(request, file)
            case Command.FLUSH:
                self._unflushed.clear()
                self._unflushed_bytes = 0
        return b""

    def _write(self, request: Request, file: int) -> None:
        before = os.pread(file, request.length, request.offset)
        written = os.pwrite(file, request.data, request.offset)
        assert written == request.length, f"{self.image}: the host's disk is full"
        self._unflushed.append(_Write(request.offset, before, request.data))
        self._unflushed_bytes += request.length
        while self._unflushed_bytes > CACHE_BYTES:  # Evict the oldest writes, which makes them durable.
            self._unflushed_bytes -= len(self._unflushed.popleft().after)

    def _drop_unflushed(self, keep: KeepPolicy) -> None:
        with self.image.open("r+b") as file:
            for write in reversed(self._unflushed):
                file.seek(write.offset)
                file.write(write.before)
            for index, write in enumerate(self._unflushed):
                if keep(index):
                    file.seek(write.offset)
                    file.write(write.after)
        self._unflushed.clear()
        self._unflushed_bytes = 0
