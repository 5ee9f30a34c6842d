"""Mutual authentication and message framing between a cluster node and a host that is joining.

`kage node invite` generates and prints a random invitation, which an operator enters into `kage join` on the
new host. The cluster key is sent only after both sides have proved that they have the invitation.

On each connection, the inviting node sends a node name and an archive, and the new host responds. `kage init`
first sends an empty name and an empty archive, which requests the new host's name.

Invariants:
- Each side presents a certificate derived from the invitation, and trusts no other certificate.
- The traffic is encrypted by TLS 1.3 with forward secrecy, so an invitation that leaks later cannot decrypt a
  recording.
- The invitation is never in the environment or a command line. It expires when the process that offers it
  exits. Only `kage init` stores it, in a root-only file (`agent.provision.inviter`).
"""

import base64
import hashlib
import secrets
import socket
import ssl
import struct
from dataclasses import dataclass, field

import msgspec

from agent.api.reports import AnswerReport
from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.relay.dial import create_tls_context

_SECRET_BYTES, _CHECKSUM_BYTES, _GROUP_LENGTH = 20, 3, 8
INVITATION_LENGTH = 40  # The number of letters and digits in an invitation, without hyphens.
_PREVIEW_PROTOCOL = "kage-preview"
_PORT, _LENGTH = struct.Struct(">H"), struct.Struct(">I")


class InvalidInvitationError(Exception):
    """The entered text is not a valid invitation: its length, alphabet or checksum is wrong."""


class JoinProtocolError(OSError):
    """The remote host violated the join protocol, for example with an oversized or truncated message."""


@dataclass(frozen=True)
class Invitation:
    """A one-time secret shared by `kage node invite` and `kage join`, and the joining host's TCP port."""

    port: int
    secret: bytes = field(repr=False, default_factory=lambda: secrets.token_bytes(_SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Parse an invitation that an operator typed. Raise InvalidInvitationError if it is malformed.

        Case and separators are ignored, and the digits 0 and 1 are read as the letters O and I.
        """
        try:
            decoded = base64.b32decode(invitation_characters(text), casefold=True, map01="I")
        except ValueError:
            decoded = b""
        content, checksum = decoded[:-_CHECKSUM_BYTES], decoded[-_CHECKSUM_BYTES:]
        if (
            len(content) != _SECRET_BYTES + _PORT.size
            or _digest(b"check", content, _CHECKSUM_BYTES) != checksum
        ):
            raise InvalidInvitationError(
                "the invitation is incomplete or mistyped. Enter all "
                f"{INVITATION_LENGTH} letters and digits again."
            )
        return cls(_PORT.unpack(content[_SECRET_BYTES:])[0], content[:_SECRET_BYTES])

    def __str__(self) -> str:
        content = self.secret + _PORT.pack(self.port)
        letters = base64.b32encode(content + _digest(b"check", content, _CHECKSUM_BYTES)).decode()
        return "-".join(
            letters[start : start + _GROUP_LENGTH] for start in range(0, len(letters), _GROUP_LENGTH)
        )

    def wrap_socket(
        self, sock: socket.socket, *, server_side: bool, allows_preview: bool = False
    ) -> ssl.SSLSocket:
        """Wrap `sock` in TLS, authenticating both sides with a certificate derived from the invitation.

        Raise OSError if the handshake fails, as it does if the remote host has a different invitation.
        The connection carries a `Preview` if both sides set `allows_preview`.
        """
        seed = _digest(b"certificate", self.secret, 32)
        context = create_tls_context(credentials([seed]), as_server=server_side)
        if allows_preview:
            context.set_alpn_protocols([_PREVIEW_PROTOCOL])
        return context.wrap_socket(sock, server_side=server_side)


class HostIntroduction(AnswerReport, frozen=True, kw_only=True):
    """The response to the request for a host's name, which is in `text`. A dry run does not accept it."""

    protocol_version: int = 0  # A host that does not send it is too old to join.


class Preview(msgspec.Struct, frozen=True):
    """The content that a dry run receives instead of the archive, which contains the cluster key."""

    config: str
    key_ids: tuple[bytes, ...]


def is_preview(connection: ssl.SSLSocket) -> bool:
    """Return whether a connection belongs to a dry run."""
    return connection.selected_alpn_protocol() == _PREVIEW_PROTOCOL


def invitation_characters(text: str) -> str:
    """Return the letters and digits of a typed invitation, without a pasted label such as "Invitation:"."""
    return "".join(char for char in text.rpartition(":")[2] if char.isalnum())


def send(connection: ssl.SSLSocket, content: bytes) -> None:
    """Send `content` as one length-prefixed message. Raise OSError if the connection fails."""
    connection.sendall(_LENGTH.pack(len(content)) + content)


def receive(connection: ssl.SSLSocket, max_bytes: int) -> bytes:
    """Receive one length-prefixed message.

    Raise OSError if the message is longer than `max_bytes` or the connection fails.
    """
    (length,) = _LENGTH.unpack(_receive_exactly(connection, _LENGTH.size))
    if length > max_bytes:
        raise JoinProtocolError(
            f"the remote host announced a message of {length} bytes, but the maximum is {max_bytes}"
        )
    return _receive_exactly(connection, length)


def _receive_exactly(connection: ssl.SSLSocket, count: int) -> bytes:
    received = bytearray()
    while len(received) < count:
        chunk = connection.recv(min(count - len(received), 1 << 16))
        if not chunk:
            raise JoinProtocolError("the remote host closed the connection before sending a complete message")
        received += chunk
    return bytes(received)


def _digest(purpose: bytes, content: bytes, size: int) -> bytes:
    return hashlib.blake2b(content, digest_size=size, person=b"kage " + purpose).digest()
