"""Gratuitous ARP and unsolicited neighbor advertisements for an IP address that has moved to this node.

The frames are built in this module because the usual tools (arping, ndsend) differ between distributions.

Sources: RFC 5227 §3 and RFC 826 (ARP announcement), RFC 4861 §4.4 and §7.2.6 (unsolicited neighbor
advertisement), RFC 2464 §7 (multicast over Ethernet).
"""

import socket
import struct
from ipaddress import IPv4Address, IPv6Address

from agent.system.threads import start_thread
from recovery_kits.linux.checksum import internet_checksum

ETHERTYPE_ARP, ETHERTYPE_IPV6 = 0x0806, 0x86DD
_ALL_NODES = IPv6Address("ff02::1")
_REPEATS = 3  # Each frame is sent several times, because frames can be lost and are not acknowledged.


def announce(device: str, mac: str, address: IPv4Address | IPv6Address) -> None:
    """Send a gratuitous ARP (IPv4) or an unsolicited neighbor advertisement (IPv6) for `address` on `device`.

    Requires CAP_NET_RAW. Raises OSError if the frame cannot be sent.
    """
    hardware = bytes.fromhex(mac.replace(":", ""))
    if isinstance(address, IPv4Address):
        frame = arp_announcement(hardware, address)
    else:
        frame = neighbour_advertisement(hardware, address)
    link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    try:
        link.setblocking(False)
        link.bind((device, 0))
        for _ in range(_REPEATS):
            link.send(frame)
    finally:
        _close_in_thread(link)


def _close_in_thread(link: socket.socket) -> None:
    """Close a packet socket in a background thread, so that the event loop is not blocked for 10 to 80 ms."""
    # The callback closes the socket if the host cannot start another thread.
    start_thread("announced", link.close).add_done_callback(lambda _: link.close())


def arp_announcement(mac: bytes, address: IPv4Address) -> bytes:
    """Build a gratuitous ARP frame: a broadcast request whose sender and target are both `address`."""
    return arp_request(mac, sender=address, target=address)


def arp_request(mac: bytes, *, sender: IPv4Address, target: IPv4Address) -> bytes:
    """Build the frame of a broadcast ARP request."""
    header = struct.pack("!6s6sH", b"\xff" * 6, mac, ETHERTYPE_ARP)
    request = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
    return header + request + mac + sender.packed + bytes(6) + target.packed


def neighbour_advertisement(mac: bytes, address: IPv6Address) -> bytes:
    """Build an unsolicited IPv6 neighbor advertisement to all nodes, with the Override flag set."""
    override = 0x20000000
    body = struct.pack("!I16sBB6s", override, address.packed, 2, 1, mac)
    return icmpv6_frame(mac, 136, body, source=address, group=_ALL_NODES)


def icmpv6_frame(mac: bytes, kind: int, body: bytes, *, source: IPv6Address, group: IPv6Address) -> bytes:
    """Build the frame of a neighbor discovery message of the ICMPv6 type `kind` to a multicast group."""
    pseudo = source.packed + group.packed + struct.pack("!II", len(body) + 4, socket.IPPROTO_ICMPV6)
    checksum = internet_checksum(pseudo + struct.pack("!BBH", kind, 0, 0) + body)
    icmp = struct.pack("!BBH", kind, 0, checksum) + body
    fixed = struct.pack("!IHBB", 6 << 28, len(icmp), socket.IPPROTO_ICMPV6, 255)
    header = struct.pack("!6s6sH", b"\x33\x33" + group.packed[-4:], mac, ETHERTYPE_IPV6)
    return header + fixed + source.packed + group.packed + icmp
