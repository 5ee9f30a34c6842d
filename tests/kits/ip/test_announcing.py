"""Tests of announcing a virtual address by gratuitous ARP or an unsolicited neighbour advertisement."""

import asyncio
import errno
import json
import queue
import socket
import threading
from dataclasses import replace
from ipaddress import IPv4Interface, IPv6Address, IPv6Interface
from pathlib import Path

import pytest

from agent.config.load import parse
from recovery_kits.contract import KitError
from recovery_kits.ip import IpKit
from recovery_kits.ip.announce import announce, arp_announcement, neighbour_advertisement
from recovery_kits.ip.links import Address, AddressAssignment, AddressView, LinkState
from recovery_kits.linux.checksum import internet_checksum
from recovery_kits.registry import kits
from recovery_kits.testing import tools
from tests.kits.aws_harness import no_command
from tests.kits.ip.conftest import V4, V6, FakeLinks, NetworkNamespace, in_namespace, kit, network_namespace
from tests.support.small_cluster import ALONE, cluster_tables
from tests.support.waiting import wait_until


@pytest.mark.parametrize("address", [V4, V6])
def test_announcement_reaches_veth_peer(
    inside: NetworkNamespace, address: IPv4Interface | IPv6Interface
) -> None:
    mac = json.loads(inside.sh("ip -json link show dev v0"))[0]["address"]
    heard = in_namespace(inside.pid, lambda: _announce_and_capture(mac, address))
    raw = bytes.fromhex(mac.replace(":", ""))
    if isinstance(address, IPv4Interface):
        assert heard == arp_announcement(raw, address.ip)
    else:
        assert heard == neighbour_advertisement(raw, address.ip)


def _config(keys, *, device="v0"):
    text = f'{cluster_tables(settings=ALONE)}[hierarchy.app]\nnodes = ["db-01", "db-02"]\n'
    text += "[hierarchy.app.resource.vip]\n"
    text += f'kit = "ip"\naddress = "{V4}"\ndevice = "{device}"\n{keys}\n'
    return parse(text, Path("cluster.toml"), kits())


@pytest.mark.parametrize("is_announced", [True, False])
def test_client_follows_a_move_at_once_unless_the_announcement_is_turned_off(inside, is_announced):
    parameters = _config("" if is_announced else "announce = false").resources["vip"].parameters["db-01"]

    def client_reaches_address():
        def connect():
            with socket.socket() as connection:
                connection.settimeout(10 if is_announced else 0.3)
                return connection.connect_ex((str(V4.ip), 9)) == errno.ECONNREFUSED

        return in_namespace(inside.pid, connect)

    # A bridge without its own MAC address takes that of a port, and flushes the cache when that port leaves.
    inside.sh("ip link add br0 address 02:00:00:00:00:01 up type bridge; ip address add 10.1.0.1/24 dev br0")
    with network_namespace() as first, network_namespace() as second:
        for number, node in enumerate((first, second), 2):
            inside.sh(f"ip link add p{number} up master br0 type veth peer name v0 netns {node.pid}")
            node.sh(f"ip link set v0 address 02:00:00:00:00:0{number} up")
            node.sh(f"ip address add 10.1.0.{number}/24 dev v0")
            node.wait_for_link("UP")
            inside.wait_for_link("UP", f"p{number}")
        first.run_action(IpKit(parameters, tools(no_command)).restore)
        wait_until(client_reaches_address)
        inside.sh("ip link set p2 nomaster")  # The first node is lost.
        second.run_action(IpKit(parameters, tools(no_command)).restore)
        # The client has sent nothing since the move, so only an announcement can have changed its cache.
        assert (":03 " in inside.sh(f"ip neighbour show {V4.ip}")) is is_announced
        assert client_reaches_address() is is_announced


@pytest.mark.parametrize(("device", "log_count"), [("v0", 1), ("lo", 0)])
def test_default_announcement_fails_no_start_and_needs_ethernet(inside, monkeypatch, device, log_count):
    def refuse(*_arguments):
        raise PermissionError

    monkeypatch.setattr("recovery_kits.ip.kit.announce", refuse)
    inside.sh("ip link set lo up")
    lines = []
    parameters = _config("", device=device).resources["vip"].parameters["db-01"]
    inside.run_action(IpKit(parameters, replace(tools(no_command), log=lines.append)).restore)
    assert str(V4) in inside.sh(f"ip address show dev {device}")
    assert sum("cannot be announced" in line for line in lines) == log_count


def test_announce_closes_socket_in_other_thread(
    inside: NetworkNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing a packet socket takes up to 80 ms, which would block the event loop."""
    closed_by = queue.Queue[threading.Thread]()

    class Slow(socket.socket):
        def close(self) -> None:
            super().close()
            closed_by.put(threading.current_thread())

    monkeypatch.setattr(socket, "socket", Slow)
    announcer = in_namespace(
        inside.pid, lambda: announce("v0", "02:00:00:00:00:01", V4.ip) or threading.current_thread()
    )
    assert closed_by.get(timeout=10) is not announcer


def _announce_and_capture(mac: str, address: IPv4Interface | IPv6Interface) -> bytes:
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as ear:
        ear.bind(("v1", 3))
        ear.settimeout(5)
        announce("v0", mac, address.ip)
        while True:
            frame, (_, _, packet_type, *_) = ear.recvfrom(2048)
            if packet_type != socket.PACKET_OUTGOING and address.ip.packed in frame:
                return frame


def test_neighbour_advertisement_has_valid_checksum() -> None:
    frame = neighbour_advertisement(bytes.fromhex("020000000001"), IPv6Address("fd00:1::10"))
    packet = frame[14:]
    source_and_target, icmp = packet[8:40], packet[40:]
    assert (packet[6], packet[7], len(icmp)) == (socket.IPPROTO_ICMPV6, 255, 32)
    pseudo = source_and_target + len(icmp).to_bytes(4, "big") + socket.IPPROTO_ICMPV6.to_bytes(4, "big")
    assert internet_checksum(pseudo + icmp) == 0


def test_restore_fails_when_announcement_cannot_be_sent() -> None:
    class Nameless(FakeLinks):
        def view(self, address: Address, device: str) -> AddressView:
            return AddressView({"no-such-dev": LinkState(2, "02:00:00:00:00:01", up=True)}, [self.holder])

    links = Nameless(AddressAssignment("no-such-dev", 128))
    with pytest.raises(KitError, match="the address was added, but cannot be announced"):
        asyncio.run(kit(V6, device="no-such-dev", announced=True, links=links).restore())
