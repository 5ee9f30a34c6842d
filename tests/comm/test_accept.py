"""Tests that the cancellation of an accept loses no socket."""

import asyncio
import socket
from contextlib import suppress
from ipaddress import IPv4Address

import pytest

from agent.comm import sockets
from tests.support.waiting import on_loop


@pytest.mark.parametrize("iterations", range(5))
@on_loop
async def test_connection_is_either_returned_or_left_in_the_backlog(iterations: int) -> None:
    with sockets.listener(IPv4Address("127.0.0.1"), 0) as listener:
        accepting = asyncio.create_task(sockets.accept(listener))
        await asyncio.sleep(0)
        with socket.create_connection(listener.getsockname()) as client:
            for _ in range(iterations):
                await asyncio.sleep(0)
            accepting.cancel()
            with suppress(asyncio.CancelledError):
                await accepting
            listener.settimeout(5)
            accepted = listener.accept()[0] if accepting.cancelled() else accepting.result()[0]
            with accepted:
                assert accepted.getpeername() == client.getsockname()
