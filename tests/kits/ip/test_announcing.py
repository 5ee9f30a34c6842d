"""Tests of announcing a virtual address by gratuitous ARP or an unsolicited neighbour advertisement."""

from __future__ import annotations

import asyncio
import json
import queue
import socket
import threading
from ipaddress import IPv4Interface, IPv6Address, IPv6Interface

import pytest

from recovery_kits.contract import KitError
from recovery_kits.ip.announce import announce, arp_announcement, neighbour_advertisement
from recovery_kits.ip.links import Address, AddressAssignment, AddressView, LinkState
from recovery_kits.linux.checksum import internet_checksum
from tests.kits.ip.conftest import V4, V6, FakeLinks, NetworkNamespace, in_namespace, kit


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
