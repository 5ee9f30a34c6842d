"""Asks the hosts on an Ethernet link whether one of them has an IP address.

The probes have no sender address, so they change no neighbor cache.

Sources: RFC 5227 §2.1.1 (ARP probe), RFC 4862 §5.4.2 (duplicate address detection), RFC 4291 §2.7.1
(solicited-node address).
"""

import socket
import struct
import time
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address

from recovery_kits.ip.announce import ETHERTYPE_ARP, ETHERTYPE_IPV6, arp_request, icmpv6_frame
from recovery_kits.ip.links import Address

PROBE_COUNT = 3  # A probe or its reply can be lost.
PROBE_INTERVAL_S = 0.3
_ETHERTYPE_ALL = 0x0003
_ARPHRD_ETHER = 1
_SOLICITATION, _ADVERTISEMENT = 135, 136
_SOLICITED_NODES = IPv6Address("ff02::1:ff00:0")
_HEADERS_BYTES = 78  # The length of a neighbor advertisement up to the end of its target address.


def find_holders(device: str, addresses: Collection[Address]) -> dict[Address, str]:
    """Return the MAC address of the host that answers for each of `addresses` on `device`, if one does.

    The call blocks for up to a second, and requires CAP_NET_RAW. Raise OSError if it cannot send the probes.
    """
    holders = dict[Address, str]()
    ethertypes = {ETHERTYPE_ARP if address.version == 4 else ETHERTYPE_IPV6 for address in addresses}
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind((device, ethertypes.pop() if len(ethertypes) == 1 else _ETHERTYPE_ALL))
        *_, hardware_type, mac = link.getsockname()
        if hardware_type != _ARPHRD_ETHER:
            return {}
        for _ in range(PROBE_COUNT):
            link.settimeout(PROBE_INTERVAL_S)
            for address in set(addresses).difference(holders):
                link.send(_build_probe(mac, address))
            deadline_s = time.monotonic() + PROBE_INTERVAL_S
            with suppress(TimeoutError):
                while len(holders) < len(addresses) and (remaining_s := deadline_s - time.monotonic()) > 0:
                    link.settimeout(remaining_s)
                    frame = link.recv(_HEADERS_BYTES)
                    claimed = parse_claim(frame)
                    if claimed is not None and claimed in addresses and frame[6:12] != mac:
                        holders[claimed] = frame[6:12].hex(":")
    return holders


def parse_claim(frame: bytes) -> Address | None:
    """Return the address that the sender of an ARP packet or a neighbor advertisement claims, or None."""
    ethertype = int.from_bytes(frame[12:14])
    if ethertype == ETHERTYPE_ARP and len(frame) >= 32:
        return IPv4Address(frame[28:32])
    is_ipv6 = ethertype == ETHERTYPE_IPV6 and len(frame) >= _HEADERS_BYTES
    if is_ipv6 and frame[20] == socket.IPPROTO_ICMPV6 and frame[54] == _ADVERTISEMENT:
        return IPv6Address(frame[62:_HEADERS_BYTES])
    return None


def _build_probe(mac: bytes, address: Address) -> bytes:
    if isinstance(address, IPv4Address):
        return arp_request(mac, sender=IPv4Address(0), target=address)
    group = IPv6Address(_SOLICITED_NODES.packed[:-3] + address.packed[-3:])
    body = struct.pack("!I16s", 0, address.packed)
    return icmpv6_frame(mac, _SOLICITATION, body, source=IPv6Address(0), group=group)
