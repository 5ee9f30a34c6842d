"""Tests of listing, resetting and tickling real TCP connections between two network namespaces."""

import errno
import json
import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from recovery_kits.eni import EniKit, EniParameters
from recovery_kits.ip import IpKit
from recovery_kits.linux import connections
from recovery_kits.linux.connections import AcceptCounter, Address, Connection, ResetCounter, list_connections
from recovery_kits.linux.tickle import send_tickles
from recovery_kits.testing import tools
from tests.kits.attachment.fake_interface import DOWN, UP, make_link
from tests.kits.ip.conftest import V4, V6, NetworkNamespace, in_namespace, kit, network_namespace
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

Interface = IPv4Interface | IPv6Interface
NODE, PORT, TIMEOUT_S = ip_address("10.0.0.1"), 5432, 30.0
TCP_REPAIR = 19
# A stateful firewall that admits new connections only to the server's port, like a security group.
FIREWALL = f"""nft -f - <<END
table inet filter {{
  chain input {{
    type filter hook input priority 0; policy drop;
    meta l4proto ipv6-icmp accept
    ct state established accept
    ct state new tcp dport {PORT} accept
  }}
}}
END"""
both_families = pytest.mark.parametrize("address", [V4, V6], ids=["ipv4", "ipv6"])


@dataclass
class Hosts:
    """A node with a dual-stack listener, and a client host that routes the virtual addresses to it."""

    node: NetworkNamespace
    client: NetworkNamespace
    listener: socket.socket
    sockets: ExitStack

    def on_node[T](self, body: Callable[[], T]) -> T:
        return in_namespace(self.node.pid, body)

    def connect(
        self, address: Address, listener: socket.socket | None = None
    ) -> tuple[socket.socket, socket.socket]:
        """Open a connection to `address`, and return the client's and the server's socket."""
        listener = listener or self.listener
        endpoint = (str(address), listener.getsockname()[1])
        client = in_namespace(self.client.pid, lambda: socket.create_connection(endpoint, TIMEOUT_S))
        return self.sockets.enter_context(client), self.sockets.enter_context(listener.accept()[0])

    def list(self, *addresses: Address, limit: int = 1_000) -> list[Connection]:
        return self.on_node(lambda: list_connections(addresses, limit))

    def strand(self, address: Address) -> tuple[socket.socket, Connection]:
        """Open a connection, and make the node forget it without sending anything, as after a failover."""
        client, server = self.connect(address)
        (connection,) = self.list(address)
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()
        assert not has_ended(client)
        return client, connection


@pytest.fixture
def hosts(inside: NetworkNamespace) -> Iterator[Hosts]:
    with network_namespace() as client, ExitStack() as sockets:
        inside.sh(f"ip link set v1 netns {client.pid}")
        inside.sh(f"ip address add {NODE}/24 dev v0; ip address add fd00::1/64 dev v0 nodad")
        client.sh(
            "ip link set v1 up; ip address add 10.0.0.2/24 dev v1; ip address add fd00::2/64 dev v1 nodad;"
            f"ip route add {V4} via {NODE}; ip route add {V6} via fd00::1"
        )
        inside.wait_for_link("UP")
        client.wait_for_link("UP", "v1")
        listener = in_namespace(
            inside.pid,
            lambda: socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True),
        )
        for address in (V4, V6):
            inside.run_action(kit(address).restore)
        yield Hosts(inside, client, sockets.enter_context(listener), sockets)


def has_ended(client: socket.socket) -> bool:
    poll = select.poll()
    poll.register(client, select.POLLIN)
    return bool(poll.poll(0))


def assert_reset(client: socket.socket) -> None:
    with pytest.raises(ConnectionResetError):
        client.recv(1)


def assert_alive(client: socket.socket, server: socket.socket) -> None:
    server.sendall(b"x")
    assert client.recv(1) == b"x"


def kit_with_log(lines: list[str]) -> IpKit:
    plain = kit()
    return IpKit(plain.parameters, replace(plain.tools, log=lines.append))


@both_families
@pytest.mark.parametrize("action", ["remove", "force_remove"])
def test_remove_resets_only_connections_of_its_address(hosts: Hosts, address: Interface, action: str) -> None:
    client, _ = hosts.connect(address.ip)
    others = [hosts.connect(other) for other in {NODE, V4.ip, V6.ip} - {address.ip}]
    hosts.node.run_action(getattr(kit(address), action))
    assert_reset(client)
    for other in others:
        assert_alive(*other)


def test_remove_resets_more_than_one_batch_on_ipv4_and_dual_stack_sockets(hosts: Hosts) -> None:
    ipv4_only = hosts.sockets.enter_context(hosts.on_node(lambda: socket.create_server((str(V4.ip), 80))))
    clients = [hosts.connect(V4.ip, listener)[0] for listener in (ipv4_only, hosts.listener) * 80]
    lines = list[str]()
    hosts.node.run_action(kit_with_log(lines).remove)
    for client in clients:
        assert_reset(client)
    assert lines == ["TCP connections that were reset: 160"]


def test_batches_of_a_reset_share_one_dump(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "_RESET_BATCH", 4)
    monkeypatch.setattr(connections, "_find_sockets", dump := Mock(wraps=connections._find_sockets))
    clients = [hosts.connect(V4.ip)[0] for _ in range(40)]
    hosts.node.run_action(kit().remove)
    for client in clients:
        assert_reset(client)
    assert dump.call_count == 2


def test_recover_keeps_connections(hosts: Hosts) -> None:
    connection = hosts.connect(V4.ip)
    hosts.node.run_action(kit().recover)
    assert_alive(*connection)


def test_remove_succeeds_if_kernel_cannot_reset(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "send_batch", lambda *_request: [errno.EOPNOTSUPP])
    hosts.connect(V4.ip)
    lines = list[str]()
    hosts.node.run_action(kit_with_log(lines).remove)
    assert str(V4) not in hosts.node.addresses()
    assert "CONFIG_INET_DIAG_DESTROY" in lines[0]
    assert len(hosts.list(V4.ip)) == 1, "the connection can still be reported to the next owner"


def test_remove_does_not_wait_for_hung_reset(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    released, lines = threading.Event(), list[str]()
    monkeypatch.setattr(connections, "RESET_TIMEOUT_S", 0.05)
    monkeypatch.setattr(connections, "_destroy_sockets", lambda *_arguments: released.wait())
    hosts.sockets.callback(released.set)
    hosts.node.run_action(kit_with_log(lines).remove)
    assert str(V4) not in hosts.node.addresses()
    assert "did not respond" in lines[0]


def test_eni_remove_resets_connections_of_all_its_addresses(hosts: Hosts, tmp_path: Path) -> None:
    mac = json.loads(hosts.node.sh("ip -json link show dev v0"))[0]["address"]
    flags = make_link(tmp_path, "v0", mac, UP) / "flags"

    async def set_link_down(*argv: str, **_options: object) -> str:
        hosts.node.sh(" ".join(argv))
        flags.write_text(DOWN)
        return ""

    clients = [hosts.connect(address)[0] for address in (NODE, V6.ip)]
    parameters = EniParameters(interface="eni-0123456789abcdef0", mac=mac)
    hosts.node.run_action(EniKit(parameters, tools(set_link_down), root=tmp_path).remove)
    for client in clients:
        assert_reset(client)


def test_list_returns_connections_of_given_addresses_up_to_limit(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    counter = hosts.sockets.enter_context(closing(AcceptCounter()))
    accepted = hosts.on_node(counter.read)
    expected = {}
    for address in (NODE, V4.ip, V6.ip):
        host, port = hosts.connect(address)[0].getsockname()[:2]
        expected[address] = Connection(address.packed, PORT, ip_address(host).packed, port)
    for addresses in ((), (V4.ip,), (V6.ip,), (V6.ip, NODE), (V4.ip, V6.ip, NODE)):
        assert sorted(hosts.list(*addresses)) == sorted(expected[address] for address in addresses)
    assert len(hosts.list(*expected, limit=2)) == 2
    assert counter.read() == accepted + 3
    monkeypatch.setattr(connections, "responses", dump := Mock(wraps=connections.responses))
    assert (len(hosts.list(*expected)), dump.call_count) == (3, 1)


@both_families
@pytest.mark.parametrize("firewall", ["nowhere", "node", "client"])
def test_tickle_resets_stranded_client(hosts: Hosts, address: Interface, firewall: str) -> None:
    if firewall == "client":
        hosts.client.sh(FIREWALL)
    client, connection = hosts.strand(address.ip)
    if firewall == "node":  # Like a new owner, the node has never tracked the connection.
        hosts.node.sh(FIREWALL)
    counter = hosts.sockets.enter_context(closing(ResetCounter()))
    resets = hosts.on_node(counter.read)
    wait_until(lambda: hosts.on_node(lambda: send_tickles(address.ip, [connection])) or has_ended(client))
    assert_reset(client)
    assert counter.read() > resets


@both_families
def test_tickle_does_not_harm_live_connection(hosts: Hosts, address: Interface) -> None:
    connection = hosts.connect(address.ip)
    listed = hosts.list(address.ip)
    for _ in range(3):
        hosts.on_node(lambda: send_tickles(address.ip, listed))
        assert_alive(*connection)


def test_unreachable_client_fails_tickles_only_if_it_is_the_only_one(hosts: Hosts) -> None:
    client, connection = hosts.strand(V4.ip)
    unreachable = connection._replace(remote=ip_address("192.0.2.1").packed)
    with pytest.raises(OSError, match="unreachable"):
        hosts.on_node(lambda: send_tickles(V4.ip, [unreachable]))
    hosts.on_node(lambda: send_tickles(V4.ip, [unreachable, connection]))
    assert_reset(client)
