"""Tests that the relay forwards all bytes in both directions until either connection closes."""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest

from recovery_kits.mirror.relay.forwarding import forward

TIMEOUT_S = 20.0
LARGE_PAYLOAD = os.urandom(1 << 20)  # This exceeds the socket buffers.


@dataclass
class ForwardedPair:
    """Two client sockets, the relay's ends of their connections, and the future of the forwarding thread."""

    near: socket.socket
    far: socket.socket
    ends: tuple[socket.socket, socket.socket]
    ended: Future[socket.socket]


@pytest.fixture
def carried() -> Iterator[ForwardedPair]:
    (near, near_end), (far, far_end) = socket.socketpair(), socket.socketpair()
    with near, far, near_end, far_end, ThreadPoolExecutor() as pool:
        for sock in (near, far):
            sock.settimeout(TIMEOUT_S)
        try:
            yield ForwardedPair(near, far, (near_end, far_end), pool.submit(forward, near_end, far_end))
        finally:
            near.close()
            far.close()


def fill(sock: socket.socket) -> None:
    """Send data until all buffers are full and sending blocks."""
    sock.settimeout(0.1)
    with suppress(TimeoutError):
        while True:
            sock.send(LARGE_PAYLOAD)
    sock.settimeout(TIMEOUT_S)


def test_all_data_is_forwarded_before_close(carried: ForwardedPair) -> None:
    with ThreadPoolExecutor() as pool, carried.far.makefile("rb") as heard:
        sending = pool.submit(carried.near.sendall, LARGE_PAYLOAD)
        assert heard.read(len(LARGE_PAYLOAD)) == LARGE_PAYLOAD
        sending.result(TIMEOUT_S)
        carried.near.sendall(b"the last word")
        carried.near.close()
        assert heard.read(13) == b"the last word"
    assert carried.ended.result(TIMEOUT_S) is carried.ends[0]


def test_replies_are_forwarded_while_opposite_direction_is_blocked(carried: ForwardedPair) -> None:
    fill(carried.near)
    carried.far.sendall(b"an answer")
    assert carried.near.recv(100) == b"an answer"


def test_sender_close_is_detected_while_receiver_is_blocked(carried: ForwardedPair) -> None:
    fill(carried.near)
    carried.near.close()
    assert carried.ended.result(TIMEOUT_S) is carried.ends[0]
