"""Tests the gateways with a half-open connection that takes the path of a client's packets.

A SYN of the largest size that clients send goes through the tunnel to the virtual address. The SYN-ACK
proves the tunnel in both directions, the gateway's routes and firewall, and HAProxy's socket. The kernel's
TCP cannot send this SYN, because the virtual address is local on the owner.
"""

import secrets
import socket
import struct
import time
from collections.abc import Collection
from contextlib import suppress
from itertools import product

from agent.config.toml.host_port import HostPort
from recovery_kits.haproxy.gateways.settings import MAX_SEGMENT_BYTES
from recovery_kits.haproxy.gateways.tunnel import DEVICE_PREFIX, mac_of
from recovery_kits.linux.checksum import internet_checksum
from recovery_kits.linux.syn_probe import discard_queued, receive_only
from recovery_kits.linux.tcp_segments import ACK, RST, SYN, TCP_HEADER, build_segment

ATTEMPTS, ATTEMPT_S = 3, 0.2
_IPV4 = 0x0800
_IP_HEADER = struct.Struct("!BxH4xBBH4s4s")  # Version, length, TTL, protocol, checksum and addresses.
_HEADER_BYTES = _IP_HEADER.size + TCP_HEADER.size


def probe_gateways(
    device: str, own: str, gateways: Collection[str], endpoints: Collection[HostPort]
) -> set[str]:
    """Return the addresses of the `gateways` that accept connections on all `endpoints`.

    The call blocks for up to `ATTEMPTS * ATTEMPT_S`, and raises OSError if the local device is unusable.
    """
    # The first socket listens on all devices, because a reply can use the tunnel of another load balancer.
    # The second keeps other connections from using the source port.
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_IPV4)) as link,
        socket.socket() as reservation,
    ):
        reservation.bind((own, 0))
        source = socket.inet_aton(own), reservation.getsockname()[1]
        receive_only(link, source[1])
        link.setblocking(False)
        discard_queued(link)
        pending = dict(enumerate(product(gateways, endpoints), start=secrets.randbits(31)))

        def send(gateway: str, endpoint: HostPort, flags: int, sequence: int) -> None:
            packet = _build_packet(source, endpoint, flags, sequence)
            padding = bytes(MAX_SEGMENT_BYTES if flags == SYN else 0)
            link.sendto(packet + padding, (device, _IPV4, 0, 0, mac_of(gateway)))

        for _ in range(ATTEMPTS):
            link.settimeout(ATTEMPT_S)
            for sequence, target in pending.items():
                send(*target, SYN, sequence)
            deadline_s = time.monotonic() + ATTEMPT_S
            with suppress(TimeoutError):
                while pending and (left_s := deadline_s - time.monotonic()) > 0:
                    link.settimeout(left_s)
                    packet, (arrived_on, *_) = link.recvfrom(_HEADER_BYTES)
                    if not arrived_on.startswith(DEVICE_PREFIX):
                        continue
                    packet = packet.ljust(_HEADER_BYTES, b"\0")
                    _, _, _, acknowledged, _, flags, _, _ = TCP_HEADER.unpack_from(packet, _IP_HEADER.size)
                    if flags == SYN | ACK and acknowledged - 1 in pending:
                        send(*pending.pop(acknowledged - 1), RST, acknowledged)
    return set(gateways) - {gateway for gateway, _ in pending.values()}


def _build_packet(source: tuple[bytes, int], endpoint: HostPort, flags: int, sequence: int) -> bytes:
    destination = socket.inet_aton(endpoint.host)
    fields = (0x45, _HEADER_BYTES, 64, socket.IPPROTO_TCP)
    checksum = internet_checksum(_IP_HEADER.pack(*fields, 0, source[0], destination))
    header = _IP_HEADER.pack(*fields, checksum, source[0], destination)
    return header + build_segment(source, (destination, endpoint.port), flags, sequence)
