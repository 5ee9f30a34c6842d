"""An NBD session as a client: agrees on an export, reads from it, hands its socket to the kernel.

The kernel can't negotiate, and a leg's superblock and bitmap are wanted before the kernel gets the leg.
Invariant: every length is checked before it is used, and what a server may say has a bound.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from dataclasses import dataclass, replace
from types import TracebackType

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import Flag, NbdError
from recovery_kits.mirror.nbd.wire import Wire, dialling, end_soon

_OPTION_ANSWERS = 32  # to one option; servers send about three
_ANSWER_BYTES = 4_096  # of one of them; the longest is a text
_READ_BYTES = 1 << 20  # in one request; servers take at least 32 MiB
_SHOWN = 200  # characters of a server's text


@dataclass(frozen=True)
class ExportInfo:
    """An export as its server tells it."""

    size_bytes: int
    flags: Flag
    description: str = ""
    sector_bytes: int | None = None  # None: the server does not report `protocol.INFO_REPLICA`


async def negotiate(
    address: str, port: int, export: str, *, limit_s: float, local: str | None = None
) -> Session:
    """Agree with the server at this IP address on an export; from the address `local`, if given.

    Raises NbdError, at the latest after `limit_s` seconds; each later read has that long, too.
    """
    wire = dialling(address, port, export, limit_s)
    async with wire.step():
        await wire.connect(address, port, local)
        await greet(wire)
        found = await agree(wire, export)
    return Session(wire, found)


class Session:
    """An export that was agreed on: `size_bytes` long, of the server's `flags`; `async with` closes it."""

    def __init__(self, wire: Wire, found: ExportInfo) -> None:
        self._wire, self.size_bytes, self.flags = wire, found.size_bytes, found.flags
        self.description, self.sector_bytes = found.description, found.sector_bytes
        self._cookie = 0

    async def __aenter__(self) -> Session:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def read(self, offset: int, length: int) -> bytes:
        """`length` bytes from `offset`, all within the export; one read at a time.

        Raises NbdError, and then the session is closed.
        """
        assert 0 <= offset <= offset + length <= self.size_bytes, (offset, length, self.size_bytes)
        found = bytearray()
        async with self._wire.step():
            while len(found) < length:
                found += await self._piece(offset + len(found), min(length - len(found), _READ_BYTES))
        return bytes(found)

    async def rewrite(self, offset: int, length: int) -> None:
        """Write what is there already: returns when the disk has taken it.

        Raises NbdError, and then the session is closed.
        """
        found = await self.read(offset, length)
        async with self._wire.step():
            await self._ask(protocol.WRITE, offset, length, found)

    def detach(self, *, user_timeout_ms: int) -> socket.socket:
        """The socket, blocking, ready for the kernel; the session is over, the caller closes the socket.

        A TCP connection ends soon after its peer's death (`wire.end_soon`); a relay sees to its own.
        """
        sock = self._wire.release()
        if sock.family != socket.AF_UNIX:
            end_soon(sock, user_timeout_ms)
        sock.setblocking(True)
        return sock

    def close(self) -> None:
        """Leave; again is fine."""
        self._wire.close(protocol.REQUEST.pack(protocol.REQUEST_MAGIC, 0, protocol.DISCONNECT, 0, 0, 0))

    async def _piece(self, offset: int, length: int) -> bytes:
        await self._ask(protocol.READ, offset, length)
        return await self._wire.exactly(length)

    async def _ask(self, command: int, offset: int, length: int, data: bytes = b"") -> None:
        """Returns when the server says that it is done."""
        wire, self._cookie = self._wire, self._cookie + 1
        await wire.send(
            protocol.REQUEST.pack(protocol.REQUEST_MAGIC, 0, command, self._cookie, offset, length) + data
        )
        magic, errno, cookie = protocol.REPLY.unpack(await wire.exactly(protocol.REPLY.size))
        if (magic, cookie) != (protocol.REPLY_MAGIC, self._cookie):
            raise wire.error("the server sent something else than the answer to a request")
        if errno:  # the protocol's numbers are Linux's
            what = "write" if command == protocol.WRITE else "read"
            reason = f"can't {what} {length} bytes from {offset}: {os.strerror(errno)}"
            raise NbdError(wire.subject, reason, errno)


async def greet(line: Wire) -> None:
    """Take the server's greeting and answer it."""
    magic, option_magic, flags = protocol.GREETING.unpack(await line.exactly(protocol.GREETING.size))
    if (magic, option_magic) != (protocol.MAGIC, protocol.OPTION_MAGIC):
        raise line.error("this is no NBD server of the newstyle protocol")
    if not flags & protocol.FIXED_NEWSTYLE:
        raise line.error("the NBD server is too old for fixed newstyle negotiation")
    await line.send(protocol.CLIENT_FLAGS.pack(protocol.FIXED_NEWSTYLE))


async def ask_for_tls(line: Wire) -> None:
    """Have the server expect a TLS handshake next; what follows is the same inside."""
    await line.send(protocol.OPTION.pack(protocol.OPTION_MAGIC, protocol.OPTION_START_TLS, 0))
    kind, _ = await _answer(line, protocol.OPTION_START_TLS)
    if kind != protocol.ACK:
        remedy = "`kage mirror encrypt` turns it on; the first release needs `tls = true`"
        raise line.error(f"the server has no TLS: {remedy}")


async def agree(line: Wire, name: str) -> ExportInfo:
    """Agree on an export; the next thing on the line is a request.

    Raises NbdError; its errno is ENOKEY where the server wants TLS first.
    """
    export = name.encode()
    assert len(export) <= protocol.MAX_NAME_BYTES, name
    wanted = struct.pack(">HHH", 2, protocol.INFO_DESCRIPTION, protocol.INFO_REPLICA)
    asked = struct.pack(">I", len(export)) + export + wanted
    await line.send(protocol.OPTION.pack(protocol.OPTION_MAGIC, protocol.OPTION_GO, len(asked)) + asked)
    found: ExportInfo | None = None
    description, sector_bytes = "", None
    for _ in range(_OPTION_ANSWERS):
        kind, answer = await _answer(line, protocol.OPTION_GO)
        if kind == protocol.ACK:
            if found is None:
                raise line.error("the server agreed without saying the export's size")
            return replace(found, description=description, sector_bytes=sector_bytes)
        if kind == protocol.ERROR_TLS_REQUIRED:
            why = "the server wants TLS: `tls` differs between the nodes' configurations"
            raise NbdError(line.subject, why, errno.ENOKEY)
        if kind & protocol.ERROR:
            said = answer.decode(errors="replace")[:_SHOWN]
            raise line.error(f"the server refused: {said!r} ({kind & ~protocol.ERROR})")
        if kind == protocol.INFO and len(answer) >= protocol.INFO_TYPE.size:
            (about,) = protocol.INFO_TYPE.unpack_from(answer)
            if about == protocol.INFO_EXPORT:
                found = _export(line, answer)
            elif about == protocol.INFO_DESCRIPTION:
                description = answer[protocol.INFO_TYPE.size :].decode(errors="replace")
            elif about == protocol.INFO_REPLICA and len(answer) >= protocol.REPLICA.size:
                _, sector_bytes = protocol.REPLICA.unpack_from(answer)
    raise line.error(f"the server gave {_OPTION_ANSWERS} answers and didn't come to an end")


async def _answer(line: Wire, asked: int) -> tuple[int, bytes]:
    """The type and the data of one answer to an option."""
    magic, option, kind, length = protocol.OPTION_REPLY.unpack(await line.exactly(protocol.OPTION_REPLY.size))
    if (magic, option) != (protocol.OPTION_REPLY_MAGIC, asked):
        raise line.error("the server sent something else than the answer to an option")
    if length > _ANSWER_BYTES:
        raise line.error(f"the server's answer is {length} bytes long; {_ANSWER_BYTES} are the most")
    return kind, await line.exactly(length)


def _export(line: Wire, answer: bytes) -> ExportInfo:
    if len(answer) != protocol.EXPORT.size:
        raise line.error(
            f"the server describes the export in {len(answer)} bytes instead of {protocol.EXPORT.size}"
        )
    _, size_bytes, flags = protocol.EXPORT.unpack(answer)
    if size_bytes >= 1 << 63:
        raise line.error(f"the server says that the export has {size_bytes} bytes")
    return ExportInfo(size_bytes, Flag(flags))
