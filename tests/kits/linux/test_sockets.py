"""Tests of querying the kernel for listening sockets."""

import socket
from collections.abc import Collection

import pytest

from agent.config.toml.host_port import HostPort
from recovery_kits.linux import sockets
from tests.support.ports import free_port


def refuse(*_request: object) -> None:
    """Fail as a kernel without `inet_diag` does."""
    raise FileNotFoundError


@pytest.mark.parametrize("has_diag", [True, False])
def test_listening_returns_only_addresses_with_listener(
    has_diag: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_diag:
        monkeypatch.setattr(sockets, "request", refuse)

    def listening(hosts: Collection[str], port: int) -> set[str]:
        return {each.host for each in sockets.listening([HostPort(host, port) for host in hosts])}

    port, other = free_port(), free_port()
    with (
        socket.create_server(("127.0.7.1", port)) as first,
        socket.create_server(("::1", other), family=socket.AF_INET6),
        socket.create_connection(first.getsockname()) as client,
    ):
        assert listening(("127.0.7.1", "127.0.7.2", "0.0.0.0", "::1"), port) == {"127.0.7.1"}
        assert listening(("127.0.0.1", "::1", "::"), other) == {"::1"}
        assert listening((client.getsockname()[0],), client.getsockname()[1]) == set()
    assert listening(("127.0.7.1",), port) == set()
