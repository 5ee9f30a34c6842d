"""Tests of `is_local`, which determines whether an IP address belongs to this host."""

from __future__ import annotations

import errno
import socket
from ipaddress import ip_address

import pytest

from agent.comm.sockets import is_local


@pytest.mark.parametrize(
    ("address", "local"),
    # A link-local address also needs a device.
    [("127.0.0.1", True), ("192.0.2.1", False), ("fe80::1", False)],
)
def test_is_local_accepts_only_addresses_of_this_host(address: str, local: bool) -> None:
    assert is_local(ip_address(address)) is local


def test_is_local_is_true_when_no_port_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    def taken(*_: object) -> None:
        raise OSError(errno.EADDRINUSE, "Address already in use")

    monkeypatch.setattr(socket.socket, "bind", taken)
    assert is_local(ip_address("127.0.0.1"))
