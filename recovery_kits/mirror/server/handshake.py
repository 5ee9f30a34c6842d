"""The server's side of the NBD handshake.

The listener greets a client and answers its options until the client is authenticated (`greet_client`). The
connection process answers the remaining options (`await_go`, then `accept` or `refuse`).

Invariants:
- The number and the length of a client's options are bounded.
"""

import socket
import struct
from collections.abc import Callable
from typing import NamedTuple

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import Flag
from recovery_kits.mirror.nbd.wire import Wire

HANDSHAKE_TIMEOUT_S = 10.0
_MAX_OPTIONS = 32
_MAX_OPTION_BYTES = 2 * protocol.MAX_NAME_BYTES


class Option(NamedTuple):
    """One NBD handshake option that a client has sent."""

    number: int
    data: bytes


async def greet_client(wire: Wire, *, offers_tls: bool, requires_tls: Callable[[], bool]) -> Option | None:
    """Greet an NBD client, and read its options until it requests TLS or may continue in cleartext.

    Return None if a TLS handshake follows. Otherwise return the client's last option, which has not been
    answered yet. Raises NbdError and OSError.
    """
    flags = protocol.FIXED_NEWSTYLE | protocol.NO_ZEROES
    await wire.send(protocol.GREETING.pack(protocol.MAGIC, protocol.OPTION_MAGIC, flags))
    await wire.read_exactly(protocol.CLIENT_FLAGS.size)
    for _ in range(_MAX_OPTIONS):
        number, length = _parse_header(await wire.read_exactly(protocol.OPTION.size))
        option = Option(number, await wire.read_exactly(length))
        if number == protocol.OPTION_START_TLS and offers_tls:
            await wire.send(_reply(number, protocol.ACK))
            return None
        if not requires_tls():
            return option
        await wire.send(_reply(number, protocol.ERROR_TLS_REQUIRED))
    raise ConnectionError("the client did not start TLS, which this disk server requires")


def await_go(sock: socket.socket, name: str, first: Option | None) -> None:
    """Reject the client's options until it requests the export `name` with NBD_OPT_GO. Raises OSError.

    `first` is an option that has already been read from the socket, if there is one.
    """
    for _ in range(_MAX_OPTIONS):
        option, first = first or _read_option(sock), None
        if option.number != protocol.OPTION_GO:
            sock.sendall(_reply(option.number, protocol.ERROR_UNSUPPORTED))
        elif (requested := parse_go(option.data)) is None:
            sock.sendall(_reply(option.number, protocol.ERROR_INVALID))
        elif requested != name.encode():
            refuse(sock, "this port exports another mirror")
        else:
            return
    raise ConnectionError("the client did not request this server's export")


def parse_go(data: bytes) -> bytes | None:
    """Return the export's name from the data of NBD_OPT_GO, or None if the data is malformed."""
    try:
        (length,) = struct.unpack_from(">I", data)
        (count,) = struct.unpack_from(">H", data, 4 + length)
    except struct.error:
        return None
    return data[4 : 4 + length] if len(data) == 6 + length + 2 * count else None


def accept(sock: socket.socket, *, size_bytes: int, sector_bytes: int, flags: Flag, description: str) -> None:
    """Describe the export and end the handshake. A client ignores information that it does not know."""
    infos = (
        protocol.EXPORT.pack(protocol.INFO_EXPORT, size_bytes, flags),
        protocol.INFO_TYPE.pack(protocol.INFO_DESCRIPTION) + description.encode(),
        protocol.REPLICA.pack(protocol.INFO_REPLICA, sector_bytes),
    )
    replies = b"".join(_reply(protocol.OPTION_GO, protocol.INFO, info) for info in infos)
    sock.sendall(replies + _reply(protocol.OPTION_GO, protocol.ACK))


def refuse(sock: socket.socket, reason: str) -> None:
    """Answer NBD_OPT_GO with an error that the source shows to the operator."""
    sock.sendall(_reply(protocol.OPTION_GO, protocol.ERROR_UNKNOWN, reason.encode(errors="replace")))


def _reply(option: int, kind: int, data: bytes = b"") -> bytes:
    return protocol.OPTION_REPLY.pack(protocol.OPTION_REPLY_MAGIC, option, kind, len(data)) + data


def _parse_header(header: bytes) -> tuple[int, int]:
    magic, number, length = protocol.OPTION.unpack(header)
    if magic != protocol.OPTION_MAGIC or length > _MAX_OPTION_BYTES:
        raise ConnectionError("the client sent an invalid NBD option header")
    return number, length


def _read_option(sock: socket.socket) -> Option:
    number, length = _parse_header(_read_exactly(sock, protocol.OPTION.size))
    return Option(number, _read_exactly(sock, length))


def _read_exactly(sock: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (piece := sock.recv(length - len(data))):
            raise ConnectionError("the client closed the connection")
        data += piece
    return data
