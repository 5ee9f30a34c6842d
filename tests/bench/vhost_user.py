"""A minimal vhost-user-blk backend for User-Mode Linux, with one queue and no write cache.

The lab normally attaches a disk through QEMU's NBD client, which delays each completion until all requests in
flight have completed. That would halve the throughput of a disk with latency.

The control messages follow the vhost-user protocol, and the queue is a virtio 1 split virtqueue.
"""

import mmap
import os
import select
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum

READ, WRITE = 0, 1  # request types
_SECTOR_BYTES, _MAX_SEGMENTS = 512, 254
_FEATURES = 1 << 2 | 1 << 28 | 1 << 30 | 1 << 32  # SEG_MAX, INDIRECT_DESC, PROTOCOL_FEATURES, VERSION_1
_PROTOCOL_FEATURES = 1 << 5 | 1 << 9  # BACKEND_REQ, without which the guest allocates no interrupt; CONFIG
_REPLY_FLAGS = 1 | 1 << 2  # version 1, reply
_HEADER = struct.Struct("<III")  # message type, flags, payload size
_DESCRIPTOR = struct.Struct("<QIHH")  # address, length, flags, next
_NEXT, _INDIRECT = 1, 4
_OK, _UNSUPPORTED = 0, 2


class _Message(IntEnum):
    GET_FEATURES = 1
    SET_MEM_TABLE = 5
    SET_VRING_NUM = 8
    SET_VRING_ADDR = 9
    SET_VRING_KICK = 12
    SET_VRING_CALL = 13
    GET_PROTOCOL_FEATURES = 15
    GET_CONFIG = 24


@dataclass(frozen=True)
class BlockRequest:
    """A virtio block request from the guest. `buffers` and `status` are views of the guest's memory."""

    head: int
    kind: int
    offset: int
    buffers: list[memoryview]
    status: memoryview

    @property
    def length(self) -> int:
        """Return the number of bytes to transfer."""
        return sum(map(len, self.buffers))


class BlockBackend:
    """The vhost-user connection to one guest. Methods raise EOFError or ConnectionError after the guest
    exits.
    """

    def __init__(self, guest: socket.socket, size_bytes: int) -> None:
        self._guest = guest
        self._config = struct.pack("<QII", size_bytes // _SECTOR_BYTES, 0, _MAX_SEGMENTS)
        self._files: dict[int, int] = {}  # received descriptors, by message type
        self._memory, self._base = memoryview(b""), 0
        self._queue_size = self._descriptors = self._used = self._available = 0
        self._taken = self._completed = 0

    def close(self) -> None:
        """Close the descriptors that the guest has passed."""
        for file in self._files.values():
            os.close(file)

    def receive(self, timeout_s: float | None) -> Iterator[BlockRequest]:
        """Wait up to `timeout_s` for the guest, then handle a control message or yield the new block
        requests.
        """
        kick = self._files.get(_Message.SET_VRING_KICK)
        control = self._guest.fileno()
        ready = select.select([control] if kick is None else [control, kick], [], [], timeout_s)[0]
        if control in ready:
            self._handle_message()
        elif kick is not None and ready:
            os.eventfd_read(kick)
            while self._taken % 0x10000 != self._u16(self._available + 2):
                yield self._request(self._u16(self._available + 4 + 2 * (self._taken % self._queue_size)))
                self._taken += 1

    def complete(self, request: BlockRequest) -> None:
        """Return a request to the guest, and interrupt the guest."""
        request.status[0] = _OK if request.kind in {READ, WRITE} else _UNSUPPORTED
        written = 1 + (request.length if request.kind == READ else 0)
        element = self._used + 4 + 8 * (self._completed % self._queue_size)
        self._view(element, 8)[:] = struct.pack("<II", request.head, written)
        self._completed += 1
        self._view(self._used + 2, 2).cast("H")[0] = self._completed % 0x10000
        os.eventfd_write(self._files[_Message.SET_VRING_CALL], 1)

    def _handle_message(self) -> None:
        header, files, _, _ = socket.recv_fds(self._guest, _HEADER.size, 1)
        if not header:
            raise EOFError
        kind, _, size = _HEADER.unpack(header)
        payload = self._guest.recv(size, socket.MSG_WAITALL) if size else b""
        if files:
            self._files[kind] = files[0]
        match kind:  # The other message types need neither an action nor a reply.
            case _Message.GET_FEATURES:
                self._reply(kind, struct.pack("<Q", _FEATURES))
            case _Message.GET_PROTOCOL_FEATURES:
                self._reply(kind, struct.pack("<Q", _PROTOCOL_FEATURES))
            case _Message.GET_CONFIG:
                offset, length = struct.unpack_from("<II", payload)
                self._reply(kind, payload[:12] + self._config[offset : offset + length].ljust(length, b"\0"))
            case _Message.SET_MEM_TABLE:
                regions, self._base, length, _, offset = struct.unpack_from("<I4xQQQQ", payload)
                assert regions == 1, f"the guest has {regions} memory regions"
                self._memory = memoryview(mmap.mmap(files[0], length, offset=offset))
            case _Message.SET_VRING_NUM:
                (self._queue_size,) = struct.unpack("<4xI", payload)
            case _Message.SET_VRING_ADDR:
                self._descriptors, self._used, self._available = struct.unpack_from("<8xQQQ", payload)

    def _reply(self, kind: int, payload: bytes) -> None:
        self._guest.sendall(_HEADER.pack(kind, _REPLY_FLAGS, len(payload)) + payload)

    def _request(self, head: int) -> BlockRequest:
        header, *buffers, status = self._chain(self._descriptors, head)
        kind, sector = struct.unpack("<I4xQ", header)
        return BlockRequest(head, kind, sector * _SECTOR_BYTES, buffers, status)

    def _chain(self, table: int, index: int) -> Iterator[memoryview]:
        flags = _NEXT
        while flags & _NEXT:
            descriptor = self._view(table + index * _DESCRIPTOR.size, _DESCRIPTOR.size)
            address, length, flags, index = _DESCRIPTOR.unpack(descriptor)
            yield from self._chain(address, 0) if flags & _INDIRECT else (self._view(address, length),)

    def _u16(self, address: int) -> int:
        return self._view(address, 2).cast("H")[0]

    def _view(self, address: int, length: int) -> memoryview:
        return self._memory[address - self._base : address - self._base + length]
