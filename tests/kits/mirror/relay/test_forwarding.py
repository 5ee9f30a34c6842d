"""What a relay promises of the bytes it carries: both ways, all of them, until either connection ends."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest

from recovery_kits.mirror.relay.forwarding import carry

LIMIT_S = 20.0
MUCH = os.urandom(1 << 20)  # more than sockets hold


@dataclass
class Carried:
    """Two clients, and what `carry` has between them."""

    near: socket.socket
    far: socket.socket
    ends: tuple[socket.socket, socket.socket]
    ended: Future[socket.socket]


@pytest.fixture
def carried() -> Iterator[Carried]:
    (near, its_end), (far, other_end) = socket.socketpair(), socket.socketpair()
    with near, far, its_end, other_end, ThreadPoolExecutor() as pool:
        for each in (near, far):
            each.settimeout(LIMIT_S)
        try:
            yield Carried(near, far, (its_end, other_end), pool.submit(carry, its_end, other_end))
        finally:
            near.close()
            far.close()


def fill(sock: socket.socket) -> None:
    """Send until nobody takes more."""
    sock.settimeout(0.1)
    with suppress(TimeoutError):
        while True:
            sock.send(MUCH)
    sock.settimeout(LIMIT_S)


def test_everything_arrives_before_an_end_does(carried: Carried) -> None:
    with ThreadPoolExecutor() as pool, carried.far.makefile("rb") as heard:
        sending = pool.submit(carried.near.sendall, MUCH)
        assert heard.read(len(MUCH)) == MUCH
        sending.result(LIMIT_S)
        carried.near.sendall(b"the last word")
        carried.near.close()
        assert heard.read(13) == b"the last word"
    assert carried.ended.result(LIMIT_S) is carried.ends[0]


def test_answers_come_while_the_other_side_takes_nothing(carried: Carried) -> None:
    fill(carried.near)
    carried.far.sendall(b"an answer")
    assert carried.near.recv(100) == b"an answer"


def test_a_sender_that_is_gone_is_noticed_while_the_other_side_takes_nothing(carried: Carried) -> None:
    fill(carried.near)
    carried.near.close()
    assert carried.ended.result(LIMIT_S) is carried.ends[0]
