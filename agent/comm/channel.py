"""An encrypted TCP connection on which one node sends messages and a peer acknowledges them.

    server -> client   magic 4 | version 1 | nonce 32                    "greeting"
    client -> server   header 50 (kind HELLO) | nonce 32 | tag 16        "hello"
    both               length 4 | encrypted body                         frames, at most 1 MiB

The greeting carries the oldest wire version that the server supports, and the client ignores it. The client
chooses the version from the server's heartbeats, and the version in the hello applies to the whole
connection.

Each direction has its own key, derived from the cluster key, both node names, the comm path, the client's
incarnation and both random nonces. A frame therefore cannot be replayed on another connection, to another
node, on another path or in the other direction. Frames are numbered implicitly, so a missing, repeated or
reordered frame fails authentication and ends the connection.

Invariants:
- The server reads only a small, fixed number of bytes before the client has authenticated.
"""

import asyncio
import secrets
import socket
import struct
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from agent.comm.keys import Keyring
from agent.comm.wire import (
    HEADER,
    MAGIC,
    TAG_BYTES,
    DropReason,
    FrameDecryptor,
    FrameKind,
    InvalidFrameError,
    node_hash,
    nonce,
    path_hash,
)
from agent.core.ids import NodeId, PathId

MAX_FRAME_BYTES = 1 << 20  # The maximum length of an encrypted body.
_NONCE_BYTES = 32
_GREETING = struct.Struct(f">4sB{_NONCE_BYTES}s")
_HELLO_BYTES = HEADER.size + _NONCE_BYTES + TAG_BYTES
_LENGTH = struct.Struct(">I")


@dataclass(frozen=True)
class Endpoints:
    """The client node, server node and comm path of a TCP connection."""

    client: NodeId
    server: NodeId
    path: PathId
    incarnation: int  # Identifies the current run of the client's agent.


class Channel:
    """An established TCP connection between two nodes that carries encrypted frames in both directions."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        send_cipher: ChaCha20Poly1305,
        receive_cipher: ChaCha20Poly1305,
    ) -> None:
        self._reader, self._writer = reader, writer
        self._send_cipher, self._receive_cipher = send_cipher, receive_cipher
        self._frames_sent = self._frames_received = 0  # Frame counters. The hello was frame 0.

    async def send(self, body: bytes) -> None:
        """Encrypt and send one frame. Raise OSError if the connection is broken.

        `body` must not exceed `MAX_FRAME_BYTES - TAG_BYTES`.
        """
        self._frames_sent += 1
        length = _LENGTH.pack(len(body) + TAG_BYTES)
        self._writer.write(length + self._send_cipher.encrypt(nonce(self._frames_sent), body, length))
        await self._writer.drain()

    async def receive(self) -> bytes:
        """Receive and decrypt the next frame.

        Raise OSError, EOFError or `InvalidFrameError` on failure, after which the connection is unusable.
        """
        prefix = await self._reader.readexactly(_LENGTH.size)
        (length,) = _LENGTH.unpack(prefix)
        if not TAG_BYTES <= length <= MAX_FRAME_BYTES:
            raise InvalidFrameError(DropReason.LENGTH)
        ciphertext = await self._reader.readexactly(length)
        self._frames_received += 1
        return _decrypt(self._receive_cipher, nonce(self._frames_received), ciphertext, prefix)

    def is_closed(self) -> bool:
        """Return whether either side has closed the connection."""
        return self._reader.at_eof() or self._writer.is_closing()

    def close(self) -> None:
        """Abort the connection immediately. Unacknowledged frames must be treated as undelivered."""
        self._writer.transport.abort()


async def read_greeting(sock: socket.socket) -> None:
    """Wait for the server's greeting on a connected socket, and close it. Raise OSError or EOFError."""
    reader, writer = await asyncio.open_connection(sock=sock)
    try:
        await reader.readexactly(_GREETING.size)
    finally:
        writer.transport.abort()


async def client_handshake(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    keyring: Keyring,
    *,
    endpoints: Endpoints,
    peer_version: int = 0,  # The highest wire version that the server is known to support.
) -> Channel:
    """Perform the client side of the handshake, and return the encrypted channel.

    Raise OSError, EOFError or `InvalidFrameError` if the handshake fails.
    """
    magic, _, server_nonce = _GREETING.unpack(await reader.readexactly(_GREETING.size))
    if magic != MAGIC:
        raise InvalidFrameError(DropReason.MAGIC)
    client_nonce, version = secrets.token_bytes(_NONCE_BYTES), keyring.version_for(peer_version)
    send_cipher, receive_cipher = _ciphers(
        keyring, version, keyring.active_id, endpoints=endpoints, nonces=server_nonce + client_nonce
    )
    header = HEADER.pack(
        MAGIC, version, FrameKind.HELLO, keyring.active_id, node_hash(endpoints.client),
        node_hash(endpoints.server), path_hash(endpoints.path), endpoints.incarnation, 0,
    )  # fmt: skip
    hello = header + client_nonce
    writer.write(hello + send_cipher.encrypt(nonce(0), b"", hello))
    await writer.drain()
    return Channel(reader, writer, send_cipher, receive_cipher)


async def server_handshake(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    keyring: Keyring,
    *,
    decryptor: FrameDecryptor,
    me: NodeId,
    path: PathId,
) -> tuple[Endpoints, Channel]:
    """Perform the server side of the handshake, and return the authenticated endpoints and the channel.

    Raise OSError, EOFError or `InvalidFrameError` if the client does not authenticate as a known peer.
    """
    server_nonce = secrets.token_bytes(_NONCE_BYTES)
    writer.write(_GREETING.pack(MAGIC, min(keyring.wire), server_nonce))
    hello = await reader.readexactly(_HELLO_BYTES)
    header = decryptor.check_header(memoryview(hello), FrameKind.HELLO, path_hash(path))
    endpoints = Endpoints(header.sender, me, path, header.incarnation)
    client_nonce = hello[HEADER.size : HEADER.size + _NONCE_BYTES]
    receive_cipher, send_cipher = _ciphers(
        keyring, header.version, header.key_id, endpoints=endpoints, nonces=server_nonce + client_nonce
    )
    _decrypt(receive_cipher, nonce(0), hello[-TAG_BYTES:], hello[:-TAG_BYTES])
    return endpoints, Channel(reader, writer, send_cipher, receive_cipher)


def _ciphers(
    keyring: Keyring, version: int, key_id: bytes, *, endpoints: Endpoints, nonces: bytes
) -> tuple[ChaCha20Poly1305, ChaCha20Poly1305]:
    """Derive the ciphers of a connection: client to server first, then server to client."""
    context = (
        endpoints.client.encode(), endpoints.server.encode(), endpoints.path.encode(),
        endpoints.incarnation.to_bytes(8, "big"), nonces,
    )  # fmt: skip
    client, server = (
        keyring.cipher(version, key_id, direction, *context) for direction in (b"client says", b"server says")
    )
    return client, server


def _decrypt(cipher: ChaCha20Poly1305, frame_nonce: bytes, ciphertext: bytes, header: bytes) -> bytes:
    try:
        return cipher.decrypt(frame_nonce, ciphertext, header)
    except InvalidTag:
        raise InvalidFrameError(DropReason.SEAL) from None
