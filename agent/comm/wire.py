"""Encryption and authentication of the frames that nodes exchange. This module uses no sockets or clocks.

A frame is a 50-byte header followed by a body that is encrypted with ChaCha20-Poly1305, which adds a 16-byte
tag. A frame is at most 1400 bytes long. The header is sent in plain text and is authenticated with the body:

    magic 4 | version 1 | kind 1 | key id 4 | sender 8 | receiver 8 | path 8 | incarnation 8 | counter 8

Sender, receiver and path are short hashes of their names, so every field has a fixed offset. The version is a
key of `agent.comm.keys.WIRE_VERSIONS` and selects how the encryption key is derived.

No nonce is used twice with one key. The key is derived per purpose, sender and incarnation (63 random bits
that identify one run of an agent), and the nonce is the counter, which only increases. The counter increases
by random steps to protect a host that is restored from a memory snapshot. Linux does not notify a process of
such a restore, but it does reseed its random number generator, so later frames get different nonces.

Invariants:
- `FrameDecryptor.check_header` performs no cryptography, and rejects every frame that is not addressed to
  this node, on this path, by a known peer.
- `FrameDecryptor.decrypt` caches a derived key only after a frame has authenticated with that key.
"""

import hashlib
import secrets
import struct
from collections import OrderedDict
from collections.abc import Iterable
from enum import Enum, IntEnum
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from agent.comm.keys import Keyring
from agent.core.ids import NodeId, PathId

MAGIC = b"KAGE"
HEADER = struct.Struct(">4sBB4s8s8s8sQQ")
TAG_BYTES = 16
MAX_DATAGRAM_BYTES = 1_400  # Below the smallest MTU found in practice, including tunnels.
MAX_BODY_BYTES = MAX_DATAGRAM_BYTES - HEADER.size - TAG_BYTES
INCARNATION_BITS = 63
_STEP_BITS = 27  # With steps of this size, the counter lasts eight years at 1,000 datagrams per second.
_MAX_CIPHERS_PER_PEER = 4  # Enough for a peer's current incarnation and a few previous ones.


class FrameKind(IntEnum):
    """The type of a frame, as stored in its header."""

    HEARTBEAT = 1  # A UDP datagram.
    HELLO = 2  # The client's handshake frame on a TCP connection (see `agent.comm.channel`).
    # The remaining kinds are UDP datagrams (see `agent.comm.datagrams`).
    FRAGMENT = 3
    ACK = 4
    PROBE = 5


KIND_OFFSET = 5  # The position of the kind in the header.


class DropReason(Enum):
    """The reasons for dropping a received frame. Each value names a counter in the node's status."""

    LENGTH = "length"
    MAGIC = "magic"  # Another protocol, or an unsupported wire version.
    KIND = "kind"
    REFLECTED = "reflected"  # The frame was sent by this node itself.
    SENDER = "sender"  # The sender is unknown, or may not send this kind of frame.
    MISDIRECTED = "misdirected"  # The frame is addressed to another node or another comm path.
    KEY = "key"  # The frame is encrypted with a cluster key that this node does not have.
    REPLAY = "replay"  # The frame's counter is not higher than the last one received.
    SEAL = "seal"  # Authentication failed: the frame is forged or corrupt.
    BODY = "body"  # The frame is authentic, but its body cannot be decoded.
    # The heartbeat echoes no recent challenge, which is normal for a peer's first heartbeats.
    UNANSWERED = "unanswered"
    OLD_LIFE = "old-life"  # The frame is from an incarnation of the peer that has restarted or shut down.


class InvalidFrameError(Exception):
    """A received frame is invalid. The caller drops the frame and counts it under `reason`."""

    def __init__(self, reason: DropReason) -> None:
        super().__init__(reason.value)
        self.reason = reason


class FrameHeader(NamedTuple):
    """A parsed frame header. Its fields are not authenticated until `FrameDecryptor.decrypt` succeeds."""

    version: int  # The wire version.
    key_id: bytes
    sender: NodeId
    incarnation: int
    counter: int
    kind: FrameKind = FrameKind.HEARTBEAT


def node_hash(node: NodeId) -> bytes:
    """Return the 8-byte hash that identifies a node in a frame header."""
    return hashlib.blake2b(node.encode(), digest_size=8, person=b"kage node").digest()


def path_hash(path: PathId) -> bytes:
    """Return the 8-byte hash that identifies a comm path in a frame header."""
    return hashlib.blake2b(path.encode(), digest_size=8, person=b"kage path").digest()


def nonce(counter: int) -> bytes:
    """Return the 12-byte ChaCha20-Poly1305 nonce for a frame counter. Each counter has a distinct nonce."""
    return counter.to_bytes(12, "big")


class FrameEncryptor:
    """Encrypts and authenticates the datagrams that this node sends.

    Create exactly one per incarnation (run of the agent). The counter must never restart, even after a key
    change, because peers compare counters within an incarnation and a former key may become active again.
    """

    def __init__(self, keyring: Keyring, me: NodeId, incarnation: int) -> None:
        self._keyring, self._me, self._incarnation = keyring, me, incarnation
        self._sender, self._counter = node_hash(me), 0
        self._use_active_key()

    def encrypt(
        self,
        receiver: bytes,
        path: bytes,
        body: bytes,
        *,
        peer_version: int = 0,
        attempt: int = 0,
        kind: FrameKind = FrameKind.HEARTBEAT,
    ) -> bytes:
        """Return an encrypted datagram. `body` must not exceed `MAX_BODY_BYTES`.

        `receiver` and `path` are the hashes of the destination node and the comm path. `peer_version` and
        `attempt` select the wire version, as in `Keyring.version_for`.
        """
        assert len(body) <= MAX_BODY_BYTES, len(body)
        if self._key_id != self._keyring.active_id:
            self._use_active_key()
        self._counter += 1 + secrets.randbits(_STEP_BITS)
        version = self._keyring.version_for(peer_version, attempt)
        header = HEADER.pack(
            MAGIC, version, kind, self._key_id, self._sender, receiver, path,
            self._incarnation, self._counter,
        )  # fmt: skip
        return header + self._ciphers[version].encrypt(nonce(self._counter), body, header)

    def _use_active_key(self) -> None:
        self._key_id = self._keyring.active_id
        self._ciphers = {
            version: _heartbeat_cipher(self._keyring, (version, self._key_id, self._me, self._incarnation))
            for version in self._keyring.wire
        }


class FrameDecryptor:
    """Validates and decrypts the frames that peers send to this node."""

    def __init__(self, keyring: Keyring, me: NodeId, peers: Iterable[NodeId]) -> None:
        self._keyring, self._me = keyring, node_hash(me)
        self._peers = {node_hash(peer): peer for peer in peers}
        self._ciphers: OrderedDict[tuple[int, bytes, NodeId, int], ChaCha20Poly1305] = OrderedDict()

    def check_header(self, frame: memoryview, kind: FrameKind, path: bytes) -> FrameHeader:
        """Parse and validate the header of a frame that arrived on the comm path whose hash is `path`.

        Raise `InvalidFrameError` unless the frame has the expected kind, comes from a known peer, is
        addressed to this node on that path, and names a known key.
        """
        if not HEADER.size + TAG_BYTES <= len(frame) <= MAX_DATAGRAM_BYTES:
            raise InvalidFrameError(DropReason.LENGTH)
        magic, version, frame_kind, key_id, sender, receiver, frame_path, incarnation, counter = (
            HEADER.unpack_from(frame)
        )
        if magic != MAGIC or version not in self._keyring.wire:
            raise InvalidFrameError(DropReason.MAGIC)
        if frame_kind != kind:
            raise InvalidFrameError(DropReason.KIND)
        peer = self._peers.get(sender)
        if peer is None:
            raise InvalidFrameError(DropReason.REFLECTED if sender == self._me else DropReason.SENDER)
        if receiver != self._me or frame_path != path:
            raise InvalidFrameError(DropReason.MISDIRECTED)
        if key_id not in self._keyring:
            raise InvalidFrameError(DropReason.KEY)
        return FrameHeader(version, key_id, peer, incarnation, counter, kind)

    def decrypt(self, header: FrameHeader, frame: memoryview) -> bytes:
        """Authenticate a frame whose header has been checked, and return its decrypted body.

        Raise `InvalidFrameError` if the frame is forged or corrupt.
        """
        key_context = (header.version, header.key_id, header.sender, header.incarnation)
        cipher = self._ciphers.get(key_context) or _heartbeat_cipher(self._keyring, key_context)
        try:
            body = cipher.decrypt(nonce(header.counter), frame[HEADER.size :], frame[: HEADER.size])
        except InvalidTag:
            raise InvalidFrameError(DropReason.SEAL) from None
        self._ciphers[key_context] = cipher
        self._ciphers.move_to_end(key_context)
        if len(self._ciphers) > _MAX_CIPHERS_PER_PEER * len(self._peers):
            self._ciphers.popitem(last=False)
        return body

    def decrypt_heartbeat(self, datagram: bytes, path: PathId) -> tuple[FrameHeader, bytes]:
        """Validate and decrypt one heartbeat datagram, and return its header and body."""
        frame = memoryview(datagram)
        header = self.check_header(frame, FrameKind.HEARTBEAT, path_hash(path))
        return header, self.decrypt(header, frame)


def _heartbeat_cipher(keyring: Keyring, key_context: tuple[int, bytes, NodeId, int]) -> ChaCha20Poly1305:
    version, key_id, sender, incarnation = key_context
    return keyring.cipher(version, key_id, b"heartbeat", sender.encode(), incarnation.to_bytes(8, "big"))
