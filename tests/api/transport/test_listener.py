"""Tests that a stopped server leaves no connection open."""

import asyncio
import socket

import pytest
from starlette.applications import Starlette

from agent.api.transport.listener import serve_on
from tests.api.fake_agent import wait_until_listening
from tests.support.waiting import on_loop


@pytest.mark.parametrize("iterations", range(5))
@on_loop
async def test_client_that_connects_during_the_shutdown_is_disconnected(tmp_path, iterations):
    path = tmp_path / "s"
    serving = asyncio.create_task(serve_on(path, Starlette(), lambda: None))
    await wait_until_listening(path)
    with socket.socket(socket.AF_UNIX) as client:
        client.setblocking(False)
        client.connect(str(path))
        for _ in range(iterations):
            await asyncio.sleep(0)
        serving.cancel()
        await asyncio.wait([serving])
        with pytest.raises(ConnectionError):
            client.send(b"GET")
