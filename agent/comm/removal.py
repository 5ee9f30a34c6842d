"""Removal notices, which inform a returning host that its node was removed or given to another host.

A node answers a heartbeat from a former host with a notice, which it sends to the heartbeat's source address.
A notice is encrypted like a heartbeat. Its body is a map, so it cannot be decoded as a heartbeat.

Invariants:
- Only an authentic heartbeat is answered, at most once per heartbeat interval, node and comm path.
- A notice states how often the sender's `cluster.replaced` lists the receiver. The node's current host
  lists at least as many, and ignores the notice (`agent.core.policy.planned.removal`).
- A notice is valid only for the incarnation whose heartbeat it answers. A replayed notice therefore cannot
  retire a member of a cluster that was rebuilt with the same key and an empty `cluster.replaced`.
"""

from collections import Counter
from collections.abc import Callable, Sequence

import msgspec

from agent.comm.codec import decode_heartbeat
from agent.comm.keys import Keyring
from agent.comm.wire import FrameDecryptor, FrameEncryptor, FrameKind, InvalidFrameError, node_hash, path_hash
from agent.core.events import RemovalReported
from agent.core.ids import Instant, NodeId, PathId
from agent.decoding import decode_msgpack

_NOTICE_PREFIX = b"\x82"  # A msgpack map with two entries. A heartbeat is an array.


class _Notice(msgspec.Struct, frozen=True):
    """The body of a removal notice. The field names are part of the wire format."""

    removed: int
    incarnation: int  # the receiver's


class RemovalNotices:
    """Builds the notices for former hosts, and passes received notices to the core."""

    def __init__(
        self,
        me: NodeId,
        replaced: Sequence[NodeId],
        keyring: Keyring,
        *,
        incarnation: int,
        interval_ms: int,
        on_event: Callable[[RemovalReported], None],
    ) -> None:
        self._counts = Counter(node for node in replaced if node != me)
        self._decryptor = FrameDecryptor(keyring, me, self._counts)
        self._incarnation, self._interval_ms, self._on_event = incarnation, interval_ms, on_event
        self._answered_at = dict[tuple[NodeId, PathId], Instant]()

    def answer(
        self, datagram: memoryview, path: PathId, encryptor: FrameEncryptor, at: Instant
    ) -> bytes | None:
        """Return the notice that answers a datagram, or None unless it is a former host's heartbeat."""
        if not self._counts:
            return None
        try:
            header = self._decryptor.check_header(datagram, FrameKind.HEARTBEAT, path_hash(path))
            answered_at = self._answered_at.get((header.sender, path))
            if answered_at is not None and at - answered_at < self._interval_ms:
                return None
            frame = decode_heartbeat(self._decryptor.decrypt(header, datagram))
        except InvalidFrameError:
            return None
        self._answered_at[header.sender, path] = at
        notice = msgspec.msgpack.encode(_Notice(self._counts[header.sender], header.incarnation))
        return encryptor.encrypt(node_hash(header.sender), path_hash(path), notice, peer_version=frame.opens)

    def receive(self, peer: NodeId, body: bytes, clock_ms: Callable[[], Instant]) -> bool:
        """Return whether the decrypted `body` is a removal notice, and pass a current one to the core."""
        if not body.startswith(_NOTICE_PREFIX):  # This keeps the cost for a heartbeat low.
            return False
        try:
            notice = decode_msgpack(body, type=_Notice)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return False
        if notice.incarnation == self._incarnation:
            self._on_event(RemovalReported(clock_ms(), peer, notice.removed))
        return True
