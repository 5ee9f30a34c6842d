"""Builds TCP segments without data, for raw sockets."""

import socket
import struct

from recovery_kits.linux.checksum import internet_checksum

SYN, RST, ACK = 0x02, 0x04, 0x10
# Ports, sequence and acknowledgment numbers, data offset, flags, window, checksum and urgent pointer.
TCP_HEADER = struct.Struct("!HHIIBBHH2x")
_DATA_OFFSET, _WINDOW = 5 << 4, 1_024


def build_segment(
    source: tuple[bytes, int], destination: tuple[bytes, int], flags: int, sequence: int = 0
) -> bytes:
    """Return a segment between two endpoints, each of which is a packed address and a port."""
    fields = (source[1], destination[1], sequence, 0, _DATA_OFFSET, flags, _WINDOW)
    # The pseudo-headers of IPv4 and IPv6 differ in order and padding, which do not affect the sum.
    pseudo_header = source[0] + destination[0] + struct.pack("!HH", socket.IPPROTO_TCP, TCP_HEADER.size)
    return TCP_HEADER.pack(*fields, internet_checksum(pseudo_header + TCP_HEADER.pack(*fields, 0)))
