"""Acknowledged UDP datagrams, which carry messages while TCP fails and test whether large packets arrive.

The frames use the header, the keys and the sockets of heartbeats. Every body starts with the same fields:

    challenge 8 | transfer id 8 | index 4 | count 4

- A FRAGMENT has its own number and the number of fragments, and is followed by its data.
- A PROBE has zeros. It is padded after the authentication tag.
- An ACK has the number of the first missing fragment. For a probe, it has 1 and the MTU toward the sender.

Invariants:
- A frame is accepted only from the peer's current incarnation, and only if it echoes a challenge that this
  node sent within `dead_after`. It therefore cannot be replayed later, or to another run of this agent.
- Only a probe is longer than the minimum MTU of IPv6, 1280 bytes.
- At most one incomplete message per peer is stored.
"""

import asyncio
import itertools
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from agent.comm.channel import MAX_FRAME_BYTES
from agent.comm.codec import CHALLENGE_BYTES
from agent.comm.paths import PeerSession
from agent.comm.wire import HEADER, TAG_BYTES, DropReason, FrameHeader, FrameKind, InvalidFrameError
from agent.core.ids import Instant, NodeId, PathId

PREFIX = struct.Struct(f">{CHALLENGE_BYTES}sQII")
PROBE_BYTES = HEADER.size + PREFIX.size + TAG_BYTES  # The length of a probe without its padding.
FRAGMENT_BYTES = 1_100
MAX_FRAGMENTS = -(-MAX_FRAME_BYTES // FRAGMENT_BYTES)
WINDOW = 32  # The number of unacknowledged fragments, which fit into the default receive buffer.
PROBE_ATTEMPTS = 5


class FrameSender(Protocol):
    """The function that encrypts and sends one frame, padded to `length` bytes."""

    def __call__(self, peer: NodeId, path: PathId, kind: FrameKind, body: bytes, *, length: int = 0) -> None:
        """Send the frame, or count the failure."""


@dataclass
class _Outgoing:
    """The latest acknowledgement of a message or a probe that this node is sending."""

    next_index: int = 0
    mtu: int = 0
    has_progressed: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, timeout_s: float) -> bool:
        """Return whether an acknowledgement of new data arrives within `timeout_s`."""
        self.has_progressed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.has_progressed.wait()
        return self.has_progressed.is_set()


@dataclass
class _Incoming:
    """The message that a peer is sending to this node. Its fragments are discarded once it is delivered."""

    incarnation: int
    transfer: int
    count: int
    fragments: dict[int, bytes] = field(default_factory=dict)
    next_index: int = 0


class DatagramTransport:
    """Sends and receives fragmented messages and probes, for all peers."""

    def __init__(
        self,
        sessions: Mapping[NodeId, PeerSession],
        *,
        send_frame: FrameSender,
        deliver: Callable[
            [NodeId, int, bytes], object
        ],  # Receives the sender, its incarnation and a message.
        route_mtu: Callable[[NodeId, PathId], int],
        clock_ms: Callable[[], Instant],
        retransmit_s: float,
    ) -> None:
        self._sessions, self._send_frame, self._deliver = sessions, send_frame, deliver
        self._route_mtu, self._clock_ms, self._retransmit_s = route_mtu, clock_ms, retransmit_s
        self._transfer_ids = itertools.count(1)
        self._outgoing: dict[tuple[NodeId, int], _Outgoing] = {}
        self._incoming: dict[NodeId, _Incoming] = {}

    async def send(self, peer: NodeId, message: bytes) -> bool:
        """Send a message until the peer has acknowledged it, or return False if no comm path is up.

        Each retransmission uses the next comm path. The caller sets the timeout, and sends one message to a
        peer at a time.
        """
        count, sent, timeouts = -(-len(message) // FRAGMENT_BYTES), 0, 0
        with self._start_transfer(peer) as (transfer, progress):
            while progress.next_index < count:
                if not (routes := self._sessions[peer].routes(self._clock_ms())):
                    return False
                path, end = routes[timeouts % len(routes)], min(progress.next_index + WINDOW, count)
                for index in range(sent, end):
                    data = message[index * FRAGMENT_BYTES : (index + 1) * FRAGMENT_BYTES]
                    body = self._prefix(peer, path, transfer, (index, count)) + data
                    self._send_frame(peer, path, FrameKind.FRAGMENT, body)
                sent = end
                if not await progress.wait(self._retransmit_s):
                    sent, timeouts = progress.next_index, timeouts + 1
        return True

    async def probe(self, peer: NodeId, path: PathId, timeout_s: float, length: int = 0) -> int | None:
        """Send a datagram of `length` bytes, and return the peer's MTU, or None without a reply."""
        with self._start_transfer(peer) as (transfer, progress):
            for _ in range(PROBE_ATTEMPTS):
                body = self._prefix(peer, path, transfer, (0, 0))
                self._send_frame(peer, path, FrameKind.PROBE, body, length=length)
                if await progress.wait(timeout_s / PROBE_ATTEMPTS):
                    return progress.mtu
        return None

    def handle_frame(self, path: PathId, header: FrameHeader, body: bytes) -> None:
        """Process an authentic frame. Raise `InvalidFrameError` if it is malformed or not fresh."""
        if len(body) < PREFIX.size:
            raise InvalidFrameError(DropReason.BODY)
        challenge, transfer, index, count = PREFIX.unpack_from(body)
        peer, session = header.sender, self._sessions[header.sender]
        if header.incarnation != session.incarnation:
            raise InvalidFrameError(DropReason.OLD_LIFE)
        if not session.paths[path].is_recent_challenge(challenge, self._clock_ms()):
            raise InvalidFrameError(DropReason.REPLAY)
        if header.kind is FrameKind.ACK:
            progress = self._outgoing.get((peer, transfer))
            if progress is not None and index > progress.next_index:
                progress.next_index, progress.mtu = index, count
                progress.has_progressed.set()
            return
        if header.kind is FrameKind.PROBE:
            reply = 1, self._route_mtu(peer, path)
        else:
            reply = self._store(header, transfer, (index, count), body[PREFIX.size :]), 0
        self._send_frame(peer, path, FrameKind.ACK, self._prefix(peer, path, transfer, reply))

    def _store(self, header: FrameHeader, transfer: int, position: tuple[int, int], data: bytes) -> int:
        """Store a fragment, deliver its message if that is complete, and return the first missing index."""
        (index, count), incoming = position, self._incoming.get(header.sender)
        if incoming is None or incoming.incarnation != header.incarnation or incoming.transfer < transfer:
            incoming = self._incoming[header.sender] = _Incoming(header.incarnation, transfer, count)
        if transfer < incoming.transfer:
            raise InvalidFrameError(DropReason.REPLAY)
        if not index < count == incoming.count <= MAX_FRAGMENTS:
            raise InvalidFrameError(DropReason.BODY)
        if index < incoming.next_index:
            return incoming.next_index
        fragments = incoming.fragments
        fragments[index] = data
        if len(fragments) == count:
            self._deliver(
                header.sender, header.incarnation, b"".join(map(fragments.__getitem__, range(count)))
            )
            incoming.next_index = count
            fragments.clear()
        while incoming.next_index in fragments:
            incoming.next_index += 1
        return incoming.next_index

    def _prefix(self, peer: NodeId, path: PathId, transfer: int, position: tuple[int, int]) -> bytes:
        session = self._sessions[peer]
        return PREFIX.pack(session.paths[path].latest_challenge(session.incarnation), transfer, *position)

    @contextmanager
    def _start_transfer(self, peer: NodeId) -> Iterator[tuple[int, _Outgoing]]:
        transfer = next(self._transfer_ids)
        progress = self._outgoing[peer, transfer] = _Outgoing()
        try:
            yield transfer, progress
        finally:
            del self._outgoing[peer, transfer]
