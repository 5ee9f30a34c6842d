"""Tests of messages and probes over UDP, between two transports that a scripted network connects."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest

from agent.comm.codec import ChallengeEcho, HeartbeatFrame
from agent.comm.datagrams import FRAGMENT_BYTES, MAX_FRAGMENTS, PREFIX, WINDOW, DatagramTransport
from agent.comm.paths import ClockReading, PeerSession
from agent.comm.wire import FrameHeader, FrameKind, InvalidFrameError
from agent.core.ids import Instant, NodeId, PathId, later
from tests.comm.harness import ENI_0, HEARTBEAT, A, B

INCARNATION = 7
CHALLENGE = b"12345678"


class Pair:
    """Two transports with established sessions. `copies` returns how often the next frame arrives."""

    def __init__(self, copies: Callable[[], int] = lambda: 1) -> None:
        self.now, self.delivered, self._copies = Instant(1), list[bytes](), copies
        self.ends = {A: self._create(A, B), B: self._create(B, A)}

    def receive(
        self, kind: FrameKind, body: bytes, sender: NodeId = A, incarnation: int = INCARNATION
    ) -> None:
        header = FrameHeader(1, b"", sender, incarnation, 0, kind)
        self.ends[B if sender == A else A].handle_frame(ENI_0, header, body)

    def _create(self, me: NodeId, peer: NodeId) -> DatagramTransport:
        session, now = PeerSession(HEARTBEAT, [ENI_0]), ClockReading(self.now, 0)
        session.paths[ENI_0].prepare_heartbeat(CHALLENGE, now)
        frame = HeartbeatFrame(
            sequence=1, challenge=CHALLENGE, echoes=(ChallengeEcho(CHALLENGE, 0),), leaving=False,
            version="", config_digest="", known=None, revision=None,
        )  # fmt: skip
        session.receive(ENI_0, INCARNATION, 1, frame=frame, now=now)

        def arrive(kind: FrameKind, body: bytes) -> None:
            with suppress(InvalidFrameError):
                self.receive(kind, body, me)

        def send_frame(peer: NodeId, path: PathId, kind: FrameKind, body: bytes, *, length: int = 0) -> None:
            with suppress(RuntimeError):  # Synchronous tests have no loop, and need no replies.
                for _ in range(self._copies()):
                    asyncio.get_running_loop().call_soon(arrive, kind, body)

        return DatagramTransport(
            {peer: session},
            send_frame=send_frame,
            deliver=lambda _peer, _incarnation, message: self.delivered.append(message),
            route_mtu=lambda _peer, _path: 1_500,
            clock_ms=lambda: self.now,
            retransmit_s=0.001,
        )


@pytest.mark.parametrize("seed", range(5))
def test_each_message_is_delivered_once_despite_loss_and_duplication(seed: int) -> None:
    random = Random(seed)
    pair = Pair(lambda: random.choice((0, 1, 1, 2)))
    messages = [random.randbytes(size) for size in (1, FRAGMENT_BYTES, 3 * WINDOW * FRAGMENT_BYTES + 1, 9)]

    async def send_all() -> None:
        for message in messages:
            assert await pair.ends[A].send(B, message)

    asyncio.run(asyncio.wait_for(send_all(), 30))
    assert pair.delivered == messages


def test_stale_or_oversized_fragment_is_rejected() -> None:
    pair, valid = Pair(), PREFIX.pack(CHALLENGE, 1, 0, 1) + b"x"
    with pytest.raises(InvalidFrameError, match="old-life"):
        pair.receive(FrameKind.FRAGMENT, valid, incarnation=INCARNATION + 1)
    with pytest.raises(InvalidFrameError, match="replay"):
        pair.receive(FrameKind.FRAGMENT, PREFIX.pack(b"87654321", 1, 0, 1) + b"x")
    with pytest.raises(InvalidFrameError, match="body"):
        pair.receive(FrameKind.FRAGMENT, PREFIX.pack(CHALLENGE, 0, 0, MAX_FRAGMENTS + 1))
    pair.now = later(pair.now, HEARTBEAT.dead_after_ms)
    with pytest.raises(InvalidFrameError, match="replay"):
        pair.receive(FrameKind.FRAGMENT, valid)
    assert pair.delivered == []


def test_arbitrary_bodies_raise_only_invalid_frame_error() -> None:
    random, pair = Random(0), Pair()
    for number in range(3_000):
        body = PREFIX.pack(CHALLENGE, number // 10, random.randrange(4), random.randrange(4)) + b"x"
        with suppress(InvalidFrameError):
            pair.receive(random.choice(list(FrameKind)[2:]), body[: random.choice((5, 24, 25, 25))])
    assert 0 < len(pair.delivered) <= 300
