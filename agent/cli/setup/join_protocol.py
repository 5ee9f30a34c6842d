"""How a node and a machine that is new to it know each other, before the cluster's key goes over the network.

`kage node invite` draws an invitation and shows it; a person types it at `kage join`. Keeps:
- each end shows a certificate that follows from the invitation, and trusts no other one;
- what is said is sealed by TLS 1.3: who finds the invitation later can read no recording with it;
- it is in no file, no environment and on no command line, and ends with the command that drew it.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
import socket
import ssl
import struct
from dataclasses import dataclass, field

from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.relay.dial import trust

_SECRET_BYTES, _CHECK_BYTES, _GROUP = 20, 3, 8
LETTERS = 40  # and digits, in all
_PORT, _LENGTH = struct.Struct(">H"), struct.Struct(">I")


class BadInvitation(Exception):
    """What was typed is none; says why."""


class Unexpected(OSError):
    """The other end says what nobody says who speaks this protocol."""


@dataclass(frozen=True)
class Invitation:
    """A secret that both ends have, and the port at which the new machine waits."""

    port: int
    secret: bytes = field(repr=False, default_factory=lambda: secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def read(cls, text: str) -> Invitation:
        """As people type it: small letters, spaces and a 0 for an O don't matter. Raises BadInvitation."""
        try:
            told = base64.b32decode(letters_of(text), casefold=True, map01="I")
        except ValueError:
            told = b""
        content, check = told[:-_CHECK_BYTES], told[-_CHECK_BYTES:]
        if len(content) != _SECRET_BYTES + _PORT.size or _digest(b"check", content, _CHECK_BYTES) != check:
            raise BadInvitation(f"that isn't an invitation: type all {LETTERS} letters and digits again")
        return cls(_PORT.unpack(content[_SECRET_BYTES:])[0], content[:_SECRET_BYTES])

    def __str__(self) -> str:
        content = self.secret + _PORT.pack(self.port)
        letters = base64.b32encode(content + _digest(b"check", content, _CHECK_BYTES)).decode()
        return "-".join(letters[at : at + _GROUP] for at in range(0, len(letters), _GROUP))

    def secure(self, sock: socket.socket, *, serves: bool) -> ssl.SSLSocket:
        """The connection once both ends have shown that they have it; OSError if one hasn't."""
        seed = _digest(b"certificate", self.secret, 32)
        return trust(credentials([seed]), serves=serves).wrap_socket(sock, server_side=serves)


def letters_of(text: str) -> str:
    """Its letters and digits, without a label that was copied with them, as in "the invitation: …"."""
    return "".join(each for each in text.rpartition(":")[2] if each.isalnum())


def send(connection: ssl.SSLSocket, content: bytes) -> None:
    """One piece; raises OSError."""
    connection.sendall(_LENGTH.pack(len(content)) + content)


def receive(connection: ssl.SSLSocket, most: int) -> bytes:
    """One piece of at most that many bytes; raises OSError."""
    (length,) = _LENGTH.unpack(_exactly(connection, _LENGTH.size))
    if length > most:
        raise Unexpected(f"it sends {length} bytes, and {most} are the most")
    return _exactly(connection, length)


def _exactly(connection: ssl.SSLSocket, count: int) -> bytes:
    told = bytearray()
    while len(told) < count:
        piece = connection.recv(min(count - len(told), 1 << 16))
        if not piece:
            raise Unexpected("it ended the connection")
        told += piece
    return bytes(told)


def _digest(purpose: bytes, content: bytes, size: int) -> bytes:
    return hashlib.blake2b(content, digest_size=size, person=b"kage " + purpose).digest()
