"""Tests of the evidence that a port answers its clients, with real sockets."""

import socket
import time

import pytest

from recovery_kits.linux.port_activity import has_answered
from tests.machines.machine import wait_until


@pytest.mark.parametrize("keeps_alive", [True, False])
def test_only_a_recent_answer_of_the_server_counts(keeps_alive):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        started = time.monotonic()
        time.sleep(0.1)  # An earlier user of the port may have left sockets behind.
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"request")
            assert not has_answered(port, (time.monotonic() - started) * 1_000 - 50)
            with server.accept()[0] as connection:
                connection.sendall(connection.recv(100))
                assert client.recv(100) == b"request"
                if not keeps_alive:
                    connection.close()
                    assert client.recv(100) == b""
                    client.close()
                wait_until(lambda: has_answered(port, 50_000), 20, "the answer counts")
                time.sleep(0.3)
                assert not has_answered(port, 100)
