"""Heartbeats over UDP: one datagram per peer and comm path each interval.

Invariants: sending keeps to absolute deadlines (no drift), and a loop that was late skips what it missed
(no burst); a flood on one socket has one datagram taken in each turn of the loop, and a
stranger's doesn't fill the sockets that peers' datagrams come in by; the kernel's refusals are counted
and never raised; what is rejected costs as little as possible, in this order: length, header, counter,
seal, body, echo.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

from msgspec.structs import replace

from agent.comm import sockets
from agent.comm.codec import CHALLENGE_BYTES, Echoed, HeartbeatFrame, decode_heartbeat, encode_heartbeat
from agent.comm.paths import ClockReading, PeerSession
from agent.comm.stats import CommTrouble, Tally
from agent.comm.wire import (
    MAX_DATAGRAM_BYTES,
    BadDatagram,
    DropReason,
    FrameKind,
    Opener,
    Sealer,
    node_hash,
    path_hash,
)
from agent.config.model import PathAddresses
from agent.core.events import HeartbeatHeard
from agent.core.ids import Instant, NodeId, PathId

Compose = Callable[
    [NodeId, int, bytes, tuple[Echoed, ...]], HeartbeatFrame
]  # peer, sequence, challenge, echoes
OnHeard = Callable[[HeartbeatHeard, HeartbeatFrame], None]  # also one that answers nothing: it may be echoed


class Heartbeats:
    """Speaks and listens on every comm path of this node."""

    def __init__(
        self,
        paths: Mapping[PathId, PathAddresses],
        me: NodeId,
        sessions: Mapping[NodeId, PeerSession],
        *,
        sealer: Sealer,
        opener: Opener,
        interval_ms: int,
        clock_ms: Callable[[], Instant],
        compose: Compose,
        on_heard: OnHeard,
        tally: Tally,
    ) -> None:
        self._paths, self._me, self._sessions = paths, me, sessions
        self._sealer, self._opener, self._tally = sealer, opener, tally
        self._interval_s, self._clock_ms = interval_ms / 1_000, clock_ms
        self._compose, self._on_heard = compose, on_heard
        self._node_hashes = {node: node_hash(node) for node in sessions}
        self._path_hashes = {name: path_hash(name) for name in paths}
        self._sockets: dict[PathId, socket.socket] = {}
        self._remotes = {
            (node, name): (str(address), path.port)
            for name, path in paths.items()
            for node, address in path.addresses.items()
        }
        self._deaf_until: dict[PathId, Instant] = {}
        self._needed_after_ms = 0

    def open(self, stack: ExitStack) -> None:
        """Bind the sockets, to be closed with the stack; OSError if a port is taken by another program."""
        stack.callback(self._sockets.clear)
        for name, path in self._paths.items():
            self._sockets[name] = stack.enter_context(sockets.udp(path.addresses[self._me], path.port))

    def ears(self, stack: ExitStack) -> Iterator[tuple[PathId, socket.socket]]:
        """Every socket to `listen` on: one per comm path for strangers, one for each peer there."""
        for name, path in self._paths.items():
            yield name, self._sockets[name]
            for node, remote in path.addresses.items():
                if node != self._me and (
                    ear := sockets.udp_from(path.addresses[self._me], remote, path.port)
                ):
                    yield name, stack.enter_context(ear)

    def deafen(self, path: PathId, until: Instant, needed_after_ms: int) -> None:
        """Have a comm path count as down until then, for a drill; not for a peer that is silent so long."""
        self._deaf_until[path], self._needed_after_ms = until, needed_after_ms

    async def beat(self) -> None:
        """Speak everywhere each interval, until cancelled."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            self.send_everywhere()
            due, now = due + self._interval_s, loop.time()
            if due <= now:  # late by an interval or more
                due = now + self._interval_s
            await asyncio.sleep(due - now)

    def send_everywhere(self) -> None:
        """One heartbeat to every peer on every comm path; nothing while the sockets aren't open."""
        for path in self._sockets:
            for peer, session in self._sessions.items():
                if path in session.paths:
                    self._send(peer, path, session.opens)

    async def listen(self, path: PathId, ear: socket.socket) -> None:
        """Hear what comes in by one socket of a comm path, until cancelled."""
        loop = asyncio.get_running_loop()
        buffer = memoryview(bytearray(MAX_DATAGRAM_BYTES + 1))  # one more: too long ones show
        while True:
            failed: asyncio.Future[None] = loop.create_future()
            loop.add_reader(ear, self._hear, path, ear, buffer, failed)
            try:
                await failed
            finally:
                loop.remove_reader(ear)
            self._tally.drop(CommTrouble.RECEIVE_FAILED)
            await asyncio.sleep(self._interval_s)

    def _hear(
        self, path: PathId, ear: socket.socket, buffer: memoryview, failed: asyncio.Future[None]
    ) -> None:
        """Take one datagram, without waking a task for it; if there are more, the loop comes back."""
        try:
            length = ear.recv_into(buffer)
        except (BlockingIOError, ConnectionRefusedError):
            return  # the latter says only that nobody listens there for what I sent
        except OSError:
            failed.set_result(None)
            return
        try:
            self._take(path, buffer[:length])
        except Exception as defect:  # noqa: BLE001 (`listen` raises it; the loop would log it and go on)
            failed.set_exception(defect)

    def _send(self, peer: NodeId, path: PathId, opens: int) -> None:
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        session = self._sessions[peer]
        sequence, echoes = session.paths[path].sending(challenge, self._now(), session.incarnation)
        body = encode_heartbeat(self._compose(peer, sequence, challenge, echoes))
        to = self._node_hashes[peer], self._path_hashes[path]
        datagram = self._sealer.seal(*to, body, opens=opens, turn=sequence - 1)
        try:
            self._sockets[path].sendto(datagram, self._remotes[peer, path])
        except OSError:
            self._tally.drop(CommTrouble.SEND_FAILED)
        else:
            self._tally.sent += 1

    def _take(self, path: PathId, datagram: memoryview) -> None:
        try:
            header = self._opener.check(datagram, FrameKind.HEARTBEAT, self._path_hashes[path])
            session = self._sessions.get(header.sender)
            if session is None:  # a guest; see `comm`
                raise BadDatagram(DropReason.SENDER)
            line = session.paths.get(path)
            if line is None:
                raise BadDatagram(DropReason.MISDIRECTED)
            if not line.is_new(header.incarnation, header.counter):
                raise BadDatagram(DropReason.REPLAY)
            frame = decode_heartbeat(self._opener.unseal(header, datagram))
        except BadDatagram as bad:
            self._tally.drop(bad.reason)
            return
        now = self._now()
        waits = header.incarnation != session.incarnation or not line.is_up(now.at)
        if self._is_deaf(path, session, now.at):
            frame = replace(frame, echoes=())  # as if it had heard nothing from here: the core knows of such
        try:
            answers = session.hear(path, header.incarnation, header.counter, frame=frame, now=now)
            self._tally.heard += 1
        except BadDatagram as bad:
            answers = None
            self._tally.drop(bad.reason)
        heard = HeartbeatHeard(
            now.at,
            header.sender,
            path,
            header.incarnation,
            answers=answers,
            revision=frame.revision,
            vocabulary=frame.vocabulary,
            runs_ms=frame.runs_ms,
        )
        self._on_heard(heard, frame)
        if waits and line.may_prompt(now.at):  # to be believed, a new life needn't wait for an interval
            self._send(header.sender, path, frame.opens)  # it may be older than the life before

    def _is_deaf(self, path: PathId, session: PeerSession, at: Instant) -> bool:
        """Only while the peer is heard on another path: after a short silence there this one counts."""
        if at >= self._deaf_until.get(path, at):
            return False
        deaf = {name for name, until in self._deaf_until.items() if at < until}
        others = (line.counted_at for name, line in session.paths.items() if name not in deaf)
        return any(counted is not None and at - counted < self._needed_after_ms for counted in others)

    def _now(self) -> ClockReading:
        return ClockReading(self._clock_ms(), time.monotonic_ns() // 1_000)
