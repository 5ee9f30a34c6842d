"""Tests of the half-open probe of a TCP port."""

import socket

import pytest

from agent.config.toml.host_port import HostPort
from agent.guided.port_probe import PortProbe
from recovery_kits.linux.syn_probe import probe_port
from tests.support.capabilities import RAW_SOCKETS, needs
from tests.support.waiting import on_loop

pytestmark = needs(RAW_SOCKETS)


def assert_no_connection(server):
    server.setblocking(False)
    with pytest.raises(BlockingIOError):
        server.accept()


@on_loop
async def test_open_port_answers_without_reaching_server():
    with socket.create_server(("127.0.0.1", 0), backlog=1) as server:
        for _ in range(20):
            await probe_port(*server.getsockname())
        assert_no_connection(server)


@on_loop
async def test_port_that_is_open_only_at_another_address_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ConnectionRefusedError):
        await probe_port("127.0.0.2", server.getsockname()[1])


def test_drill_client_does_not_reach_server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert PortProbe(HostPort("localhost", server.getsockname()[1])).can_connect()
        assert_no_connection(server)
