"""A minimal NBD server: the part of the protocol that QEMU's client needs for a single disk.

It implements fixed newstyle negotiation and simple replies, as specified in
https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md. It raises EOFError when the client
disconnects, and ValueError for a protocol violation.
"""

import socket
import struct
from dataclasses import dataclass
from enum import IntEnum

_NBDMAGIC, _IHAVEOPT, _REPLY = 0x4E42444D41474943, 0x49484156454F5054, 0x3E889045565A9
_REQUEST, _SIMPLE_REPLY = 0x25609513, 0x67446698
_FIXED_NEWSTYLE, _NO_ZEROES = 1, 2
_OPT_ABORT, _OPT_GO = 2, 7
_REP_ACK, _REP_INFO, _REP_ERR_UNSUP = 1, 3, (1 << 31) + 1
_INFO_EXPORT = 0
_HAS_FLAGS, _SEND_FLUSH = 1, 4
MAX_REQUEST_BYTES = 32 * 1024 * 1024  # The protocol's default maximum request size.


class Command(IntEnum):
    """The NBD commands that this server supports."""

    READ = 0
    WRITE = 1
    DISCONNECT = 2
    FLUSH = 3


@dataclass(frozen=True)
class Request:
    """An NBD request. `data` is the payload of a WRITE."""

    command: Command
    cookie: int
    offset: int
    length: int
    data: bytes = b""


class Connection:
    """The server side of one NBD connection, from the handshake through the transmission phase."""

    def __init__(self, client: socket.socket, size_bytes: int) -> None:
        self._client = client
        self._size_bytes = size_bytes

    def negotiate(self) -> bool:
        """Perform the NBD handshake. Return True if the client opened the export, or False if it aborted."""
        self._client.sendall(struct.pack(">QQH", _NBDMAGIC, _IHAVEOPT, _FIXED_NEWSTYLE | _NO_ZEROES))
        self._read_exactly(
            4
        )  # Ignore the client's flags; all clients since 2013 support both of the server's.
        while True:
            magic, option, length = struct.unpack(">QII", self._read_exactly(16))
            if magic != _IHAVEOPT or length > 4096:
                raise ValueError(f"not an option: {magic:#x}, {length} bytes")
            self._read_exactly(length)  # Ignore the export name, because there is only one disk.
            if option == _OPT_GO:
                flags = _HAS_FLAGS | _SEND_FLUSH
                info = struct.pack(">HQH", _INFO_EXPORT, self._size_bytes, flags)
                self._reply_to_option(option, _REP_INFO, info)
                self._reply_to_option(option, _REP_ACK)
                return True
            if option == _OPT_ABORT:
                self._reply_to_option(option, _REP_ACK)
                return False
            self._reply_to_option(option, _REP_ERR_UNSUP)

    def receive(self) -> Request:
        """Read, validate and return the client's next NBD request."""
        head = struct.unpack(">IHHQQI", self._read_exactly(28))
        magic, _flags, command, cookie, offset, length = head
        if magic != _REQUEST or length > MAX_REQUEST_BYTES or offset + length > self._size_bytes:
            raise ValueError(f"not a request: {head}")
        data = self._read_exactly(length) if command == Command.WRITE else b""
        return Request(Command(command), cookie, offset, length, data)

    def reply(self, request: Request, data: bytes = b"", *, error: int = 0) -> None:
        """Send the reply to `request`, with the data of a READ or an errno value in `error`."""
        self._client.sendall(struct.pack(">IIQ", _SIMPLE_REPLY, error, request.cookie) + data)

    def _reply_to_option(self, option: int, kind: int, data: bytes = b"") -> None:
        self._client.sendall(struct.pack(">QIII", _REPLY, option, kind, len(data)) + data)

    def _read_exactly(self, length: int) -> bytes:
        data = bytearray(length)
        remaining = memoryview(data)
        while remaining:
            received = self._client.recv_into(remaining)
            if not received:
                raise EOFError
            remaining = remaining[received:]
        return bytes(data)
