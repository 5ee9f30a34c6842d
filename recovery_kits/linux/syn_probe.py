"""Tests whether a TCP port accepts connections, with a half-open connection that the server never sees.

The probe sends a SYN from a raw socket. This host's kernel has no such connection, and resets it when the
SYN-ACK arrives. MariaDB would count a complete connection toward blocking this host, a rejected login would
be logged as an attack, and a load balancer would pass either to a backend.

Invariants:
- The handshake is never completed, however long this process is delayed.
"""

import asyncio
import ctypes
import errno
import os
import secrets
import socket
import struct
from collections.abc import Sequence
from ipaddress import ip_address

from recovery_kits.linux.tcp_segments import ACK, RST, SYN, TCP_HEADER, build_segment

_SO_ATTACH_FILTER = 26
_MAX_HEADER_BYTES = 60 + TCP_HEADER.size  # An IPv4 header with all options precedes the segment.
# The instructions of classic BPF that the filter uses.
_LOAD_IP_HEADER_SIZE, _LOAD_CONSTANT, _LOAD_HALF_WORD, _JUMP_IF_EQUAL, _RETURN = 0xB1, 0x01, 0x48, 0x15, 0x06

Instruction = tuple[int, int, int, int]  # The code, the jumps if true and if false, and the operand.


class RawSocketError(OSError):
    """This process cannot open a raw socket, usually because it lacks CAP_NET_RAW."""


class PortRejectedError(ConnectionRefusedError):
    """A firewall has answered with ICMP's "port unreachable". A TCP port that is merely closed is reset."""


async def probe_port(host: str, port: int) -> None:
    """Return once the IP address `host` has answered a SYN to `port`. The caller must limit the wait.

    Raise OSError if the port is closed or unreachable, and RawSocketError if it cannot be tested.
    """
    address = ip_address(host)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    # The second socket keeps other connections from using the source port.
    with _open_raw(family) as raw, socket.socket(family) as reservation:
        raw.connect((host, 0))
        source = raw.getsockname()[0]
        reservation.bind((source, 0))
        source_port, sequence = reservation.getsockname()[1], secrets.randbits(31)
        receive_only(raw, source_port)
        discard_queued(raw)
        raw.send(
            build_segment((ip_address(source).packed, source_port), (address.packed, port), SYN, sequence)
        )
        while True:
            try:
                packet = await asyncio.get_running_loop().sock_recv(raw, _MAX_HEADER_BYTES)
            except ConnectionRefusedError as error:
                raise PortRejectedError(*error.args) from None
            segment = packet[4 * (packet[0] & 0x0F) :] if address.version == 4 else packet
            if len(segment) < TCP_HEADER.size:
                continue
            sender_port, _, _, acknowledged, _, flags, _, _ = TCP_HEADER.unpack_from(segment)
            if sender_port != port or acknowledged != sequence + 1 or not flags & ACK:
                continue
            if flags & RST:
                raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            if flags & SYN:
                return


def _open_raw(family: int) -> socket.socket:
    try:
        return socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
    except OSError as error:
        raise RawSocketError(error.errno, f"cannot open a raw socket: {error.strerror}") from error


def receive_only(raw: socket.socket, port: int) -> None:
    """Let the kernel drop the segments for other local ports, of which a busy host receives many."""
    instructions = (
        (_LOAD_CONSTANT if raw.family == socket.AF_INET6 else _LOAD_IP_HEADER_SIZE, 0, 0, 0),
        (_LOAD_HALF_WORD, 0, 0, 2),
        (_JUMP_IF_EQUAL, 0, 1, port),
        (_RETURN, 0, 0, _MAX_HEADER_BYTES),
        (_RETURN, 0, 0, 0),
    )
    attach_filter(raw, instructions)


def attach_filter(raw: socket.socket, instructions: Sequence[Instruction]) -> None:
    """Replace a socket's filter with a program in classic BPF."""
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    raw.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(instructions), ctypes.addressof(program))
    )


def discard_queued(raw: socket.socket) -> None:
    """Empty the receive buffer, which other traffic may have filled before the filter was attached."""
    try:
        while True:
            raw.recv(1)
    except BlockingIOError:
        return
