"""Mutual authentication and message framing between a cluster node and a host that is joining.

`kage node invite` generates and prints a random invitation, which an operator enters into `kage join` on the
new host. The cluster key is sent only after both sides have proved that they have the invitation.

Invariants:
- Each side presents a certificate derived from the invitation, and trusts no other certificate.
- The traffic is encrypted by TLS 1.3 with forward secrecy, so an invitation that leaks later cannot decrypt a
  recording.
- The invitation is never stored in a file, the environment or a command line. It expires when the command
  that generated it exits.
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
LETTERS = 40  # The number of letters and digits in an invitation, without hyphens.
_PORT, _LENGTH = struct.Struct(">H"), struct.Struct(">I")


class BadInvitation(Exception):
    """The entered text is not a valid invitation: its length, alphabet or checksum is wrong."""


class Unexpected(OSError):
    """The remote host violated the join protocol, for example with an oversized or truncated message."""


@dataclass(frozen=True)
class Invitation:
    """A one-time secret shared by `kage node invite` and `kage join`, and the joining host's TCP port."""

    port: int
    secret: bytes = field(repr=False, default_factory=lambda: secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def read(cls, text: str) -> Invitation:
        """Parse an invitation that an operator typed. Raise InvalidInvitationError if it is malformed.

        Case and separators are ignored, and the digits 0 and 1 are read as the letters O and I.
        """
        try:
            decoded = base64.b32decode(letters_of(text), casefold=True, map01="I")
        except ValueError:
            decoded = b""
        content, checksum = decoded[:-_CHECK_BYTES], decoded[-_CHECK_BYTES:]
        if len(content) != _SECRET_BYTES + _PORT.size or _digest(b"check", content, _CHECK_BYTES) != checksum:
            raise BadInvitation(
                f"the invitation is incomplete or mistyped. Enter all {LETTERS} letters and digits again."
            )
        return cls(_PORT.unpack(content[_SECRET_BYTES:])[0], content[:_SECRET_BYTES])

    def __str__(self) -> str:
        content = self.secret + _PORT.pack(self.port)
        letters = base64.b32encode(content + _digest(b"check", content, _CHECK_BYTES)).decode()
        return "-".join(letters[start : start + _GROUP] for start in range(0, len(letters), _GROUP))

    def secure(self, sock: socket.socket, *, serves: bool) -> ssl.SSLSocket:
        """Wrap `sock` in TLS, authenticating both sides with a certificate derived from the invitation.

        Raise OSError if the handshake fails, as it does if the remote host has a different invitation.
        """
        seed = _digest(b"certificate", self.secret, 32)
        return trust(credentials([seed]), serves=serves).wrap_socket(sock, server_side=serves)


def letters_of(text: str) -> str:
    """Return the letters and digits of a typed invitation, without a pasted label such as "Invitation:"."""
    return "".join(char for char in text.rpartition(":")[2] if char.isalnum())


def send(connection: ssl.SSLSocket, content: bytes) -> None:
    """Send `content` as one length-prefixed message. Raise OSError if the connection fails."""
    connection.sendall(_LENGTH.pack(len(content)) + content)


def receive(connection: ssl.SSLSocket, most: int) -> bytes:
    """Receive one length-prefixed message.

    Raise OSError if the message is longer than `max_bytes` or the connection fails.
    """
    (length,) = _LENGTH.unpack(_exactly(connection, _LENGTH.size))
    if length > most:
        raise Unexpected(f"the remote host announced a message of {length} bytes, but the maximum is {most}")
    return _exactly(connection, length)


def _exactly(connection: ssl.SSLSocket, count: int) -> bytes:
    received = bytearray()
    while len(received) < count:
        chunk = connection.recv(min(count - len(received), 1 << 16))
        if not chunk:
            raise Unexpected("the remote host closed the connection before sending a complete message")
        received += chunk
    return bytes(received)


def _digest(purpose: bytes, content: bytes, size: int) -> bytes:
    return hashlib.blake2b(content, digest_size=size, person=b"kage " + purpose).digest()
