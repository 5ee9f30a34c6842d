"""The NBD transmission phase: executes one client's requests concurrently on the disk.

Invariants:
- A write is acknowledged only when the disk has reported that this very write is durable. md clears bitmap
  bits without waiting for a flush.
- Requests that touch the same sector take effect in the order of their arrival, also when one is retried.
- In sync mode no error is ever returned, because md would drop the replica before the voters have agreed.
  A failed request is retried, and no new request is read meanwhile, so the source sees a silent replica.
- In async mode a flush is a barrier, and the first error ends the connection. The disk therefore never holds
  a write unless it also holds every write that preceded the last flush before it.
- Memory is bounded. When the disk stalls or the client does not read, the server stops reading.
"""

import errno
import os
import select
import socket
import ssl
import syslog
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import DISCONNECT, FLUSH, READ, REPLY, REPLY_MAGIC, REQUEST, WRITE
from recovery_kits.mirror.server.direct_disk import Buffer, BufferPool, DirectDisk
from recovery_kits.mirror.server.export import Export

MAX_REQUESTS = 128  # the queue depth of the kernel's NBD client
_MAX_ACTIVE_BYTES = 16 << 20
_MAX_OUTPUT_BYTES = 4 << 20
_BATCH_REQUESTS, _BATCH_BYTES = 8, 512 << 10  # the disk starts on these while the next ones are read
_RETRY_INTERVAL_S = 1.0
_MAX_ATTEMPTS = 1_000  # the source gives up the connection long before
_NBD_ERRORS = frozenset({errno.EPERM, errno.EIO, errno.ENOMEM, errno.EINVAL, errno.ENOSPC})


@dataclass(slots=True, eq=False)
class _Request:
    """One NBD request that the disk server is handling, from its arrival until its reply."""

    command: int
    cookie: int
    offset: int = 0
    length: int = 0
    start: int = 0  # `start` and `end` enclose the request at sector boundaries
    end: int = 0
    buffer: Buffer | None = None  # the disk's content from `start` to `end`
    patch: bytearray | None = None  # the data of an unaligned write, until its sectors have been read
    attempts: int = 0
    error: int | None = None  # None until the request has finished


class Transmission:
    """Serves one NBD connection: reads requests, executes them on the disk and sends the replies."""

    def __init__(
        self, sock: socket.socket, disk: DirectDisk, export: Export, *, replies_in_order: bool
    ) -> None:
        self._sock, self._disk, self._export = sock, disk, export
        self._is_async, self._replies_in_order = export.mode == "async", replies_in_order
        self._recv_into: Callable[[memoryview], Any] = sock.recv_into
        if isinstance(sock, ssl.SSLSocket):  # Its `recv_into` only wraps `read`, at a cost for every record.
            self._recv_into = partial(sock.read, protocol.MAX_REQUEST_BYTES)
        self._buffers = BufferPool()
        self._header = memoryview(bytearray(REQUEST.size))
        self._missing = self._header  # the part of the current header or payload that has not arrived yet
        self._receiving: _Request | None = None  # a write whose payload is arriving
        self._blocked: _Request | None = None  # a request that waits for earlier ones
        self._active = dict[int, _Request]()  # by tag: on the disk, or waiting for a retry
        self._free_tags = list(range(MAX_REQUESTS))
        self._retries = deque[tuple[float, int]]()  # when to retry which tag
        self._failing = 0  # active requests that have failed at least once
        self._unanswered = deque[_Request]()  # used only for replies in order
        self._requests = self._bytes = 0  # received and not yet answered
        self._output = bytearray()
        self._readable = True  # the socket, or the buffer of its TLS layer, may have data
        self._read_event = select.POLLIN  # TLS may have to write before it can read
        self._closing = False
        self._poll = select.poll()
        self._poll.register(disk.fileno(), select.POLLIN)

    def run(self) -> None:
        """Serve NBD requests until the client disconnects. Raises OSError."""
        self._sock.setblocking(False)
        while True:
            if self._readable:
                self._receive()
            self._disk.submit()
            if self._output:
                self._send()
            if self._closing and not self._active and not self._output:
                return
            self._wait()
            while self._retries and self._retries[0][0] <= time.monotonic():
                self._queue(self._retries.popleft()[1])

    def _accepts_input(self) -> bool:
        if self._closing or self._blocked is not None or self._failing:
            return False
        return self._receiving is not None or (
            self._requests < MAX_REQUESTS
            and self._bytes < _MAX_ACTIVE_BYTES
            and len(self._output) < _MAX_OUTPUT_BYTES
        )

    def _wait(self) -> None:
        """Wait for the socket, the disk or the next retry, and process the disk's results."""
        accepts = self._accepts_input()
        timeout_ms: float | None = None
        if accepts and self._readable:
            timeout_ms = 0
        elif self._retries:
            timeout_ms = max(self._retries[0][0] - time.monotonic(), 0) * 1_000
        wanted = (self._read_event if accepts else 0) | (select.POLLOUT if self._output else 0)
        self._poll.register(self._sock, wanted | (select.POLLRDHUP if self._failing else 0))
        for descriptor, events in self._poll.poll(timeout_ms):
            if descriptor == self._disk.fileno():
                for tag, result in self._disk.reap():
                    self._complete(tag, result)
            elif events & (select.POLLHUP | select.POLLERR | select.POLLRDHUP):
                raise ConnectionError("the client closed the connection")
            elif events & self._read_event:
                self._readable = True

    def _receive(self) -> None:
        """Read and start one batch of requests."""
        full_at_bytes = self._bytes + _BATCH_BYTES
        for _ in range(2 * _BATCH_REQUESTS):  # a request is a header and a payload
            if not self._accepts_input() or not self._fill():
                return
            self._missing = self._header
            request, self._receiving = self._receiving, None
            if request is None:
                request = self._parse_header()
                if request.command == WRITE:
                    self._expect_payload(request)
                    continue
            self._dispatch(request)
            if self._bytes >= full_at_bytes:
                return

    def _fill(self) -> bool:
        """Read the rest of the current header or payload. Return False if the socket has no more data."""
        missing, recv_into = self._missing, self._recv_into
        try:
            while missing:
                if not (count := recv_into(missing)):
                    raise ConnectionError("the client closed the connection")
                missing = missing[count:]
        except BlockingIOError, ssl.SSLWantReadError:
            self._read_event = select.POLLIN
        except ssl.SSLWantWriteError:
            self._read_event = select.POLLOUT
        else:
            return True
        self._missing, self._readable = missing, False
        return False

    def _parse_header(self) -> _Request:
        magic, _, command, cookie, offset, length = REQUEST.unpack(self._header)
        self._requests += 1
        if magic == protocol.REQUEST_MAGIC and command in (FLUSH, DISCONNECT):
            return _Request(command, cookie)
        in_range = 0 < length <= protocol.MAX_REQUEST_BYTES and offset + length <= self._disk.size_bytes
        if magic != protocol.REQUEST_MAGIC or command not in (READ, WRITE) or not in_range:
            raise OSError(
                errno.EPROTO,
                f"the client sent an invalid NBD request: command {command}, {length} bytes at {offset}",
            )
        sector = self._disk.sector_bytes
        start, end = offset - offset % sector, offset + length + -(offset + length) % sector
        self._bytes += end - start
        return _Request(command, cookie, offset, length, start, end, self._buffers.acquire(end - start))

    def _expect_payload(self, write: _Request) -> None:
        assert write.buffer is not None
        self._receiving = write
        if write.length == write.end - write.start:
            self._missing = write.buffer.view[: write.length]
        else:  # the source has smaller sectors than this disk: read, modify, write
            write.patch = bytearray(write.length)
            self._missing = memoryview(write.patch)

    def _dispatch(self, request: _Request) -> None:
        """Start a request, or block the input until the requests that it depends on have finished."""
        if self._must_wait(request):
            self._blocked = request
            return
        if request.command == DISCONNECT:
            self._closing = True
            return
        if self._replies_in_order:
            self._unanswered.append(request)
        if request.command == FLUSH:  # every acknowledged write is already durable
            self._finish(request, 0)
            return
        tag = self._free_tags.pop()
        self._active[tag] = request
        self._queue(tag)

    def _must_wait(self, request: _Request) -> bool:
        if request.command == FLUSH:
            return self._is_async and bool(self._active)
        start, end = request.start, request.end
        for other in self._active.values():  # noqa: SIM110 (any() with a generator is twice as slow)
            if other.start < end and start < other.end:
                return True
        return False

    def _queue(self, tag: int) -> None:
        request = self._active[tag]
        assert request.buffer is not None
        write = request.command == WRITE and request.patch is None
        self._disk.queue(tag, request.buffer, request.start, request.end - request.start, write=write)

    def _complete(self, tag: int, result: int) -> None:
        """Handle the result of a disk operation."""
        request, error = self._active[tag], 0
        if result != request.end - request.start:
            error = -result if result < 0 else errno.EIO
            self._record_failure(request, error)
            if not self._is_async:
                self._retries.append((time.monotonic() + _RETRY_INTERVAL_S, tag))
                return
            self._closing, self._blocked = True, None
        elif request.patch is not None:
            self._data(request)[:] = request.patch
            request.patch = None
            self._queue(tag)
            return
        del self._active[tag]
        self._free_tags.append(tag)
        self._failing -= request.attempts > 0
        self._finish(request, error)
        if (blocked := self._blocked) is not None:
            self._blocked = None
            self._dispatch(blocked)

    def _record_failure(self, request: _Request, error: int) -> None:
        request.attempts += 1
        if request.attempts == _MAX_ATTEMPTS:
            raise OSError(error, f"{self._export.device} failed a request {_MAX_ATTEMPTS} times")
        if request.attempts > 1:
            return
        self._failing += 1
        if self._failing == 1:  # a broken disk would otherwise flood the log
            action = "write" if request.command == WRITE else "read"
            where = f"{request.length} bytes at {request.offset} of {self._export.device}"
            syslog.syslog(f"{self._export.name}: cannot {action} {where}: {os.strerror(error)}")

    def _finish(self, request: _Request, error: int) -> None:
        request.error = error if not error or error in _NBD_ERRORS else errno.EIO
        if not self._replies_in_order:
            self._reply(request)
        while self._unanswered and self._unanswered[0].error is not None:
            self._reply(self._unanswered.popleft())

    def _reply(self, request: _Request) -> None:
        self._output += REPLY.pack(REPLY_MAGIC, request.error, request.cookie)
        if request.command == READ and not request.error:
            self._output += self._data(request)
        self._requests -= 1
        self._bytes -= request.end - request.start
        if request.buffer is not None:
            self._buffers.release(request.buffer)

    def _send(self) -> None:
        try:
            while self._output:
                del self._output[: self._sock.send(self._output)]
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            pass

    @staticmethod
    def _data(request: _Request) -> memoryview:
        """Return the part of the request's buffer that the client addressed."""
        assert request.buffer is not None
        return request.buffer.view[request.offset - request.start :][: request.length]
