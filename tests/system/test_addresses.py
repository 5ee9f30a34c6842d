"""Tests of `is_local`, which determines whether an IP address belongs to this host."""

import errno
import socket
from ipaddress import ip_address

import pytest

from agent.system.addresses import is_local
from tests.kits.ip.conftest import network_namespace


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
    assert not is_local(ip_address("2001:db8::1"))


@pytest.mark.parametrize("nonlocal_bind", [0, 1])
def test_nonlocal_bind_does_not_make_an_address_local(nonlocal_bind: int) -> None:
    local = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "127.0.0.9", "::1", "0.0.0.0", "::"]

    async def find_local() -> list[str]:
        return [text for text in (*local, "192.0.2.3", "2001:db8::2") if is_local(ip_address(text))]

    with network_namespace() as namespace:
        namespace.sh(
            "ip link set lo up; ip link add v0 type veth peer name v1; ip link set v0 up; ip link set v1 up;"
            "ip address add 192.0.2.1/24 dev v0; ip address add 192.0.2.2/24 dev v0;"
            "ip address add 2001:db8::1/64 dev v0 nodad;"
            f"echo {nonlocal_bind} | tee /proc/sys/net/ipv[46]/ip_nonlocal_bind"
        )
        assert namespace.run_action(find_local) == local
