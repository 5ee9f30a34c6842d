"""An NBD client that negotiates an export, reads from it, and then hands its socket to the kernel.

The kernel's NBD client cannot perform the handshake. The source also has to read a leg's md superblock and
bitmap before the kernel gets the leg.

Invariants:
- Every length that the server sends is checked before it is used.
- The number and the size of the server's replies are bounded.
"""

import errno
import os
import socket
import struct
from dataclasses import dataclass, replace
from types import TracebackType

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import Flag, NbdError
from recovery_kits.mirror.nbd.wire import Wire, create_client_wire, enable_fast_failure

_MAX_OPTION_REPLIES = 32  # The most replies to one option. Servers send about three.
_MAX_REPLY_BYTES = 4_096  # The largest option reply. The longest ones carry a text.
_MAX_READ_BYTES = 1 << 20  # The largest read request. Servers accept at least 32 MiB.
_MAX_ERROR_TEXT_LENGTH = 200  # Longer error texts from a server are truncated to this many characters.


@dataclass(frozen=True)
class ExportInfo:
    """The properties of an NBD export, as its server reports them in the handshake."""

    size_bytes: int
    flags: Flag
    description: str = ""
    sector_bytes: int = 0  # from `protocol.INFO_REPLICA`


async def negotiate(
    address: str, port: int, export: str, *, timeout_s: float, local: str | None = None
) -> Session:
    """Connect to the NBD server at an IP address without TLS, and negotiate a session for `export`.

    `local` is the source address to bind to, if any. Raises NbdError after `timeout_s` at the latest. The
    same timeout applies to each later read.
    """
    wire = create_client_wire(address, port, export, timeout_s, for_kernel=True)
    async with wire.step():
        await wire.connect(address, port, local)
        await greet(wire)
        info = await select_export(wire, export)
    return Session(wire, info)


class Session:
    """An NBD client connection whose handshake is complete. Leaving `async with` closes the connection.

    The attributes `size_bytes`, `flags`, `description` and `sector_bytes` are those of `ExportInfo`.
    """

    def __init__(self, wire: Wire, info: ExportInfo) -> None:
        self._wire, self.size_bytes, self.flags = wire, info.size_bytes, info.flags
        self.description, self.sector_bytes = info.description, info.sector_bytes
        self._cookie = 0

    async def __aenter__(self) -> Session:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`.

        The range must lie within the export, and reads must not overlap in time. On failure, close the
        session and raise NbdError.
        """
        assert 0 <= offset <= offset + length <= self.size_bytes, (offset, length, self.size_bytes)
        data = bytearray()
        async with self._wire.step():
            while len(data) < length:
                data += await self._read_piece(offset + len(data), min(length - len(data), _MAX_READ_BYTES))
        return bytes(data)

    async def rewrite(self, offset: int, length: int) -> None:
        """Read a range and write the same data back, to test that the server's disk accepts writes.

        Return when the server has acknowledged the write. On failure, close the session and raise NbdError.
        """
        data = await self.read(offset, length)
        async with self._wire.step():
            await self._request(protocol.WRITE, offset, length, data)

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data`, and return when it is on the target's disk. Raises NbdError."""
        async with self._wire.step():
            await self._request(protocol.WRITE, offset, len(data), data)
        await self.read(offset, len(data))  # An async relay acknowledges at once, but a read waits.

    def detach(self, *, user_timeout_ms: int) -> socket.socket:
        """End the session and return its socket in blocking mode, ready for the kernel.

        The caller closes the socket. A TCP socket is configured to fail soon after the peer dies
        (`wire.enable_fast_failure`). A Unix socket leads to a relay, which configures its own TCP connection.
        """
        sock = self._wire.release()
        if sock.family != socket.AF_UNIX:
            enable_fast_failure(sock, user_timeout_ms)
        sock.setblocking(True)
        return sock

    def close(self) -> None:
        """Send NBD_CMD_DISC and close the connection. Calling this again has no effect."""
        self._wire.close(protocol.REQUEST.pack(protocol.REQUEST_MAGIC, 0, protocol.DISCONNECT, 0, 0, 0))

    async def _read_piece(self, offset: int, length: int) -> bytes:
        await self._request(protocol.READ, offset, length)
        return await self._wire.read_exactly(length)

    async def _request(self, command: int, offset: int, length: int, data: bytes = b"") -> None:
        """Send one NBD request and wait for its reply header.

        Raises NbdError if the server reports an error.
        """
        wire, self._cookie = self._wire, self._cookie + 1
        await wire.send(
            protocol.REQUEST.pack(protocol.REQUEST_MAGIC, 0, command, self._cookie, offset, length) + data
        )
        magic, errno, cookie = protocol.REPLY.unpack(await wire.read_exactly(protocol.REPLY.size))
        if (magic, cookie) != (protocol.REPLY_MAGIC, self._cookie):
            raise wire.error("the disk server sent an invalid reply to an NBD read or write request")
        if errno:  # NBD uses the error numbers of Linux.
            action = "write" if command == protocol.WRITE else "read"
            reason = f"cannot {action} {length} bytes at offset {offset}: {os.strerror(errno)}"
            raise NbdError(wire.subject, reason, errno)


async def greet(wire: Wire) -> None:
    """Read and validate the NBD server's greeting, and reply with the client flags."""
    magic, option_magic, flags = protocol.GREETING.unpack(await wire.read_exactly(protocol.GREETING.size))
    if (magic, option_magic) != (protocol.MAGIC, protocol.OPTION_MAGIC):
        raise wire.error("the peer is not an NBD server that uses the newstyle protocol")
    if not flags & protocol.FIXED_NEWSTYLE:
        raise wire.error("the NBD server is too old for fixed newstyle negotiation")
    await wire.send(protocol.CLIENT_FLAGS.pack(protocol.FIXED_NEWSTYLE))


async def request_tls(wire: Wire) -> None:
    """Send NBD_OPT_STARTTLS.

    The caller then performs the TLS handshake and continues to negotiate inside TLS.
    """
    await wire.send(protocol.OPTION.pack(protocol.OPTION_MAGIC, protocol.OPTION_START_TLS, 0))
    kind, _ = await _read_option_reply(wire, protocol.OPTION_START_TLS)
    if kind != protocol.ACK:
        raise wire.error("the disk server does not offer TLS. Run `kage mirror encrypt`")


async def select_export(wire: Wire, name: str) -> ExportInfo:
    """Select the export `name` with NBD_OPT_GO, which ends the handshake, and return the export's properties.

    Raises NbdError, with ENOKEY if the server requires TLS first.
    """
    export = name.encode()
    assert len(export) <= protocol.MAX_NAME_BYTES, name
    info_requests = struct.pack(">HHH", 2, protocol.INFO_DESCRIPTION, protocol.INFO_REPLICA)
    payload = struct.pack(">I", len(export)) + export + info_requests
    await wire.send(protocol.OPTION.pack(protocol.OPTION_MAGIC, protocol.OPTION_GO, len(payload)) + payload)
    info: ExportInfo | None = None
    description, sector_bytes = "", 0
    for _ in range(_MAX_OPTION_REPLIES):
        kind, reply = await _read_option_reply(wire, protocol.OPTION_GO)
        if kind == protocol.ACK:
            return _complete_info(wire, info, description, sector_bytes)
        if kind == protocol.ERROR_TLS_REQUIRED:
            reason = "the disk server requires TLS. Check that `tls` is the same in all nodes' configurations"
            raise NbdError(wire.subject, reason, errno.ENOKEY)
        if kind & protocol.ERROR:
            text = reply.decode(errors="replace")[:_MAX_ERROR_TEXT_LENGTH]
            raise wire.error(
                f"the disk server refused access to its disk: {text!r} (NBD error {kind & ~protocol.ERROR})"
            )
        if kind == protocol.INFO and len(reply) >= protocol.INFO_TYPE.size:
            (info_type,) = protocol.INFO_TYPE.unpack_from(reply)
            if info_type == protocol.INFO_EXPORT:
                info = _parse_export_info(wire, reply)
            elif info_type == protocol.INFO_DESCRIPTION:
                description = reply[protocol.INFO_TYPE.size :].decode(errors="replace")
            elif info_type == protocol.INFO_REPLICA and len(reply) >= protocol.REPLICA.size:
                _, sector_bytes = protocol.REPLICA.unpack_from(reply)
    raise wire.error(f"the server sent {_MAX_OPTION_REPLIES} replies without completing the handshake")


def _complete_info(wire: Wire, info: ExportInfo | None, description: str, sector_bytes: int) -> ExportInfo:
    if info is None:
        raise wire.error("the NBD handshake failed: the disk server did not report the size of its disk")
    if not sector_bytes:
        raise wire.error(
            "the disk server does not guarantee durable writes. If it is the nbdkit of Kagemusha 0.1.0 or "
            "0.2.0, upgrade that node, whose agent then replaces it"
        )
    return replace(info, description=description, sector_bytes=sector_bytes)


async def _read_option_reply(wire: Wire, expected_option: int) -> tuple[int, bytes]:
    """Read one reply to the handshake option `expected_option`, and return its type and data."""
    magic, option, kind, length = protocol.OPTION_REPLY.unpack(
        await wire.read_exactly(protocol.OPTION_REPLY.size)
    )
    if (magic, option) != (protocol.OPTION_REPLY_MAGIC, expected_option):
        raise wire.error("the disk server sent an invalid reply to an NBD handshake option")
    if length > _MAX_REPLY_BYTES:
        raise wire.error(
            f"the server's handshake reply has {length} bytes; the maximum is {_MAX_REPLY_BYTES}"
        )
    return kind, await wire.read_exactly(length)


def _parse_export_info(wire: Wire, reply: bytes) -> ExportInfo:
    if len(reply) != protocol.EXPORT.size:
        raise wire.error(
            f"the server's export information has {len(reply)} bytes instead of {protocol.EXPORT.size}"
        )
    _, size_bytes, flags = protocol.EXPORT.unpack(reply)
    if size_bytes >= 1 << 63:
        raise wire.error(f"the server reports an invalid export size of {size_bytes} bytes")
    return ExportInfo(size_bytes, Flag(flags))
