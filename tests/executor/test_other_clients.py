"""Tests of the evidence that a server answers clients other than its health check, with real sockets."""

import asyncio
import socket

import pytest

from agent.config.schema.health_check import HealthCheckTable
from agent.config.toml.host_port import HostPort
from agent.executor.checks import other_clients
from agent.executor.checks.other_clients import OtherClients
from agent.executor.checks.probe import Probe
from tests.support.waiting import on_loop


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(other_clients, "_SOCKETS_TIMEOUT_S", 30)
    for _ in range(100):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            if not other_clients.has_answered(listener.getsockname()[1], 1e9):  # The port has no history.
                yield listener
                return


def serve_client_that_closes_first(server, answer):
    with socket.create_connection(server.getsockname()) as client, server.accept()[0] as connection:
        if answer:
            connection.sendall(answer)
            assert client.recv(100) == answer
        client.close()
        assert connection.recv(100) == b""


@on_loop
async def test_client_that_closes_first_counts_only_if_it_was_answered(server):
    others = OtherClients(HostPort(*server.getsockname()))
    with others.own_request():
        for _ in range(3):
            serve_client_that_closes_first(server, b"")
            await asyncio.sleep(0.05)
            assert not await others.were_answered(50)
        async with asyncio.timeout(20):
            while not await others.were_answered(50):
                serve_client_that_closes_first(server, b"answer")
                await asyncio.sleep(0.05)


@on_loop
async def test_handshake_with_the_check_itself_does_not_count(server):
    others = OtherClients(HostPort(*server.getsockname()))
    with socket.create_connection(server.getsockname()) as client, server.accept()[0] as connection:
        connection.sendall(b"handshake")
        assert await others.were_answered(50)
        others.ignore(client.getsockname())
        assert not await others.were_answered(50)


@pytest.mark.parametrize("answer", [b"answer", b""])
@on_loop
async def test_hung_check_with_own_timeout_sees_clients_that_close_first(server, answer):
    async def serve_clients():
        while True:
            serve_client_that_closes_first(server, answer)
            await asyncio.sleep(0.02)

    probe = Probe(HealthCheckTable(port=server.getsockname()[1], path="/", timeout_ms=100), tools=None)
    await probe.run()
    server.accept()[0].close()
    clients = asyncio.create_task(serve_clients())
    try:
        assert any([await probe.hangs_beside_answers() for _ in range(3)]) == bool(answer)
    finally:
        clients.cancel()
