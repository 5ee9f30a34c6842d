"""Heartbeats over UDP: one datagram per peer and comm path in every interval.

The frames of `agent.comm.datagrams` share these sockets.

Invariants:
- Heartbeats are scheduled by absolute deadlines, so the interval does not drift. If the event loop was late,
  missed heartbeats are skipped instead of being sent in a burst.
- At most `MAX_READS` datagrams per socket are read in each iteration of the event loop, so a flood cannot
  starve other tasks. A single read would let heartbeats grow stale in the socket while iterations are slow.
- A flood from an unknown address does not fill the sockets that receive the peers' datagrams.
- Socket errors are counted and never raised.
- Invalid datagrams are rejected as cheaply as possible. The checks run in this order: length, header,
  counter, authentication tag, body, echo.
"""

import asyncio
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

from msgspec.structs import replace

from agent.comm import sockets
from agent.comm.codec import (
    CHALLENGE_BYTES,
    ChallengeEcho,
    HeartbeatFrame,
    decode_heartbeat,
    encode_heartbeat,
)
from agent.comm.datagrams import PROBE_BYTES
from agent.comm.paths import ClockReading, PeerSession
from agent.comm.removal import RemovalNotices
from agent.comm.stats import CommFailure, Tally
from agent.comm.wire import (
    KIND_OFFSET,
    MAX_DATAGRAM_BYTES,
    DropReason,
    FrameDecryptor,
    FrameEncryptor,
    FrameHeader,
    FrameKind,
    InvalidFrameError,
    node_hash,
    path_hash,
)
from agent.config.model import PathAddresses
from agent.core.events import HeartbeatHeard
from agent.core.ids import Instant, NodeId, PathId

MAX_READS = 16
# Builds a heartbeat from the peer, the sequence number, the challenge and the echoes.
HeartbeatBuilder = Callable[[NodeId, int, bytes, tuple[ChallengeEcho, ...]], HeartbeatFrame]
# Also receives heartbeats without a valid echo, because this node may still echo their challenge.
HeartbeatHandler = Callable[[HeartbeatHeard, HeartbeatFrame], None]
# The kinds of datagrams other than heartbeats, by the byte in their header.
_OTHER_KINDS = {bytes([kind]): kind for kind in (FrameKind.FRAGMENT, FrameKind.ACK, FrameKind.PROBE)}


class Heartbeats:
    """Sends and receives heartbeats on every comm path of this node."""

    def __init__(
        self,
        paths: Mapping[PathId, PathAddresses],
        me: NodeId,
        sessions: Mapping[NodeId, PeerSession],
        *,
        encryptor: FrameEncryptor,
        decryptor: FrameDecryptor,
        interval_ms: int,
        clock_ms: Callable[[], Instant],
        build_heartbeat: HeartbeatBuilder,
        on_heartbeat: HeartbeatHandler,
        removals: RemovalNotices,
        on_frame: Callable[[PathId, FrameHeader, bytes], None],  # Receives every other authentic frame.
        tally: Tally,
    ) -> None:
        self._removals = removals
        self._paths, self._me, self._sessions = paths, me, sessions
        self._encryptor, self._decryptor, self._tally = encryptor, decryptor, tally
        self._interval_s, self._clock_ms = interval_ms / 1_000, clock_ms
        self._build_heartbeat, self._on_heartbeat = build_heartbeat, on_heartbeat
        self._on_frame = on_frame
        self._node_hashes = {node: node_hash(node) for node in sessions}
        self._path_hashes = {name: path_hash(name) for name in paths}
        self._sockets: dict[PathId, socket.socket] = {}
        self._remotes = {
            (node, name): (str(address), path.port)
            for name, path in paths.items()
            for node, address in path.addresses.items()
        }
        self._suppressed_until: dict[PathId, Instant] = {}
        self._fallback_after_ms = 0

    def open(self, stack: ExitStack) -> None:
        """Bind one UDP socket per comm path, which `stack` closes. Raise OSError if a port is in use."""
        stack.callback(self._sockets.clear)
        for name, path in self._paths.items():
            self._sockets[name] = stack.enter_context(sockets.udp(path.addresses[self._me], path.port))

    def receive_sockets(self, stack: ExitStack) -> Iterator[tuple[PathId, socket.socket]]:
        """Yield every socket that needs a `listen` task, together with its comm path.

        Each path has one unconnected socket for any sender, and one connected socket for each peer to which
        there is a route.
        """
        for name, path in self._paths.items():
            yield name, self._sockets[name]
            for node, remote in path.addresses.items():
                if node != self._me and (
                    sock := sockets.udp_from(path.addresses[self._me], remote, path.port)
                ):
                    yield name, stack.enter_context(sock)

    def simulate_path_failure(self, path: PathId, until: Instant, fallback_after_ms: int) -> None:
        """Treat a comm path as down until `until`, for a failure drill.

        The path is still used for a peer that has been silent on all other paths for `fallback_after_ms`.
        """
        self._suppressed_until[path], self._fallback_after_ms = until, fallback_after_ms

    async def send_periodically(self) -> None:
        """Send heartbeats to all peers on all comm paths in every interval, until cancelled."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            self.send_to_all()
            due, now = due + self._interval_s, loop.time()
            if due <= now:  # The loop is late by a whole interval or more.
                due = now + self._interval_s
            await asyncio.sleep(due - now)

    def send_to_all(self) -> None:
        """Send one heartbeat to every peer on every comm path. Do nothing while the sockets are closed."""
        for path in self._sockets:
            for peer, session in self._sessions.items():
                if path in session.paths:
                    self._send(peer, path, session.wire_version)

    def send_frame(
        self, peer: NodeId, path: PathId, kind: FrameKind, body: bytes, *, length: int = 0
    ) -> None:
        """Send a frame other than a heartbeat, padded to `length` bytes, unless the sockets are closed."""
        if path in self._sockets:
            to, version = (
                (self._node_hashes[peer], self._path_hashes[path]),
                self._sessions[peer].wire_version,
            )
            datagram = self._encryptor.encrypt(*to, body, peer_version=version, kind=kind)
            self._transmit(peer, path, datagram.ljust(length, b"\0"))

    async def listen(self, path: PathId, sock: socket.socket) -> None:
        """Receive heartbeats on one socket of a comm path until cancelled."""
        loop = asyncio.get_running_loop()
        buffer = memoryview(bytearray(MAX_DATAGRAM_BYTES + 1))  # The extra byte reveals oversized datagrams.
        while True:
            failed: asyncio.Future[None] = loop.create_future()
            loop.add_reader(sock, self._on_readable, path, sock, buffer, failed)
            try:
                await failed
            finally:
                loop.remove_reader(sock)
            self._tally.drop(CommFailure.RECEIVE_FAILED)
            await asyncio.sleep(self._interval_s)

    def _on_readable(
        self, path: PathId, sock: socket.socket, buffer: memoryview, failed: asyncio.Future[None]
    ) -> None:
        """Read and process datagrams in the event loop's reader callback, which avoids waking a task.

        If more datagrams are waiting, the loop calls this method again in its next iteration.
        """
        for _ in range(MAX_READS):
            try:
                length, source = sock.recvfrom_into(buffer)
            except BlockingIOError, ConnectionRefusedError:
                return  # A refusal only means that the peer's port was closed to an earlier heartbeat.
            except OSError:
                failed.set_result(None)
                return
            try:
                self._handle_datagram(path, buffer[:length], source)
            except Exception as defect:  # noqa: BLE001 (`listen` re-raises it; the loop would only log it)
                failed.set_exception(defect)
                return

    def _send(self, peer: NodeId, path: PathId, peer_version: int) -> None:
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        session = self._sessions[peer]
        sequence, echoes = session.paths[path].prepare_heartbeat(challenge, self._now(), session.incarnation)
        body = encode_heartbeat(self._build_heartbeat(peer, sequence, challenge, echoes))
        to = self._node_hashes[peer], self._path_hashes[path]
        datagram = self._encryptor.encrypt(*to, body, peer_version=peer_version, attempt=sequence - 1)
        self._tally.sent += self._transmit(peer, path, datagram)

    def _transmit(self, peer: NodeId, path: PathId, datagram: bytes) -> bool:
        try:
            self._sockets[path].sendto(datagram, self._remotes[peer, path])
        except OSError:
            self._tally.drop(CommFailure.SEND_FAILED)
            return False
        return True

    def _handle_datagram(self, path: PathId, datagram: memoryview, source: tuple[str, int]) -> None:
        if kind := _OTHER_KINDS.get(bytes(datagram[KIND_OFFSET : KIND_OFFSET + 1])):
            self._handle_frame(path, kind, datagram)
        else:
            self._handle_heartbeat(path, datagram, source)

    def _check_header(self, path: PathId, kind: FrameKind, datagram: memoryview) -> FrameHeader:
        """Return the datagram's header. Raise `InvalidFrameError` unless its sender may use `path`."""
        header = self._decryptor.check_header(datagram, kind, self._path_hashes[path])
        session = self._sessions.get(header.sender)
        if session is None:  # The sender is an RPC-only peer (see `agent.comm.comm`).
            raise InvalidFrameError(DropReason.SENDER)
        if path not in session.paths:
            raise InvalidFrameError(DropReason.MISDIRECTED)
        return header

    def _handle_frame(self, path: PathId, kind: FrameKind, datagram: memoryview) -> None:
        frame = datagram[:PROBE_BYTES] if kind is FrameKind.PROBE else datagram
        try:
            header = self._check_header(path, kind, frame)
            self._on_frame(path, header, self._decryptor.decrypt(header, frame))
        except InvalidFrameError as error:
            self._tally.drop(error.reason)

    def _handle_heartbeat(self, path: PathId, datagram: memoryview, source: tuple[str, int]) -> None:
        try:
            header = self._check_header(path, FrameKind.HEARTBEAT, datagram)
            session = self._sessions[header.sender]
            path_session = session.paths[path]
            if not path_session.is_new(header.incarnation, header.counter):
                raise InvalidFrameError(DropReason.REPLAY)
            body = self._decryptor.decrypt(header, datagram)
            if self._removals.receive(header.sender, body, self._clock_ms):
                return
            frame = decode_heartbeat(body)
        except InvalidFrameError as error:
            self._tally.drop(error.reason)
            self._notify_former_host(path, datagram, source)
            return
        now = self._now()
        is_unconfirmed = header.incarnation != session.incarnation or not path_session.is_up(now.at)
        if is_unconfirmed or source[0] != self._remotes[header.sender, path][0]:
            self._notify_former_host(path, datagram, source)
        if self._is_suppressed(path, session, now.at):
            # Without echoes the heartbeat looks like one from a one-way link, which the core already handles.
            frame = replace(frame, echoes=())
        try:
            echoed_at = session.receive(path, header.incarnation, header.counter, frame=frame, now=now)
            self._tally.accepted += 1
        except InvalidFrameError as error:
            echoed_at = None
            self._tally.drop(error.reason)
        event = HeartbeatHeard(
            now.at,
            header.sender,
            path,
            header.incarnation,
            answers=echoed_at,
            revision=frame.revision,
            vocabulary=frame.vocabulary,
            runs_ms=frame.runs_ms,
            grants_since=frame.grants_since,
        )
        self._on_heartbeat(event, frame)
        # Reply immediately, so that a restarted peer is accepted without waiting for the next interval. Use
        # the wire version from this heartbeat, because the peer may have been downgraded.
        if is_unconfirmed and path_session.allow_immediate_reply(now.at):
            self._send(header.sender, path, frame.opens)

    def _notify_former_host(self, path: PathId, datagram: memoryview, source: tuple[str, int]) -> None:
        """Send a removal notice to `source` if the datagram is a heartbeat under a former host's name."""
        if (notice := self._removals.answer(datagram, path, self._encryptor, self._clock_ms())) is not None:
            try:
                self._sockets[path].sendto(notice, source)
            except OSError:
                self._tally.drop(CommFailure.SEND_FAILED)

    def _is_suppressed(self, path: PathId, session: PeerSession, at: Instant) -> bool:
        """Return whether a drill currently suppresses this peer's heartbeats on `path`.

        Heartbeats are suppressed only while the peer is reachable on another path. After a short silence on
        the other paths, `path` is used again.
        """
        if at >= self._suppressed_until.get(path, at):
            return False
        suppressed = {name for name, until in self._suppressed_until.items() if at < until}
        others = (
            path_session.accepted_at for name, path_session in session.paths.items() if name not in suppressed
        )
        return any(
            accepted_at is not None and at - accepted_at < self._fallback_after_ms for accepted_at in others
        )

    def _now(self) -> ClockReading:
        return ClockReading(self._clock_ms(), time.monotonic_ns() // 1_000)
