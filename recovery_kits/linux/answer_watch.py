"""Detects that a server has sent data to a remote client, with a filtered packet socket.

The socket table cannot show this, because it forgets short connections, and lacks those that are forwarded to
a container. Source: packet(7) and Documentation/networking/filter.rst.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

from recovery_kits.linux.syn_probe import Instruction, attach_filter, discard_queued

Address = IPv4Address | IPv6Address

_ALL_PROTOCOLS = 3  # Only a socket with ETH_P_ALL receives outgoing packets.
_LOOPBACK = 772  # ARPHRD_LOOPBACK
_PUSH = 0x08  # TCP sets this flag on the last segment of each write.
_IPV6_HEADER_BYTES = 40
# The instructions of classic BPF. An indexed load is relative to the end of the IP header.
_LOAD_WORD, _LOAD_BYTE, _LOAD_INDEXED_HALF_WORD, _LOAD_INDEXED_BYTE = 0x20, 0x30, 0x48, 0x50
_SET_INDEX, _SET_INDEX_FROM_IP_HEADER = 0x01, 0xB1
_JUMP_IF_EQUAL, _JUMP_IF_SET, _RETURN = 0x15, 0x45, 0x06
# The offsets at which a filter reads a packet's metadata.
_ETHER_TYPE, _PACKET_TYPE, _DEVICE_TYPE = 0xFFFF_F000, 0xFFFF_F004, 0xFFFF_F01C
_DROP = (_RETURN, 0, 0, 0)
_KEEP_ONE_BYTE = (_RETURN, 0, 0, 1)


class AnswerWatch:
    """A watch on the TCP data that leaves this host from one address and port. It captures no content."""

    def __init__(self, host: str, port: int, ignored: Iterable[Address]) -> None:
        """Start to watch for answers to any address except those in `ignored`. Raise OSError on failure."""
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_PACKET, kind, socket.htons(_ALL_PROTOCOLS))
        self._has_answered = False
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)  # One packet is enough.
            attach_filter(self._socket, [_DROP])
            discard_queued(self._socket)
            attach_filter(self._socket, list(_compile_filter(ip_address(host), port, ignored)))
        except OSError:
            self._socket.close()
            raise

    def has_answered(self) -> bool:
        """Return whether a client has been answered since the watch began, without blocking."""
        try:
            self._has_answered = self._has_answered or bool(self._socket.recv(1))
        except BlockingIOError:
            return False
        return self._has_answered

    def close(self) -> None:
        """End the watch. The first call blocks for an RCU grace period."""
        self._socket.close()


def _compile_filter(source: Address, port: int, ignored: Iterable[Address]) -> Iterator[Instruction]:
    is_ipv4 = source.version == 4
    source_offset = 12 if is_ipv4 else 8
    required = [
        (_LOAD_WORD, _PACKET_TYPE, socket.PACKET_OUTGOING),
        (_LOAD_WORD, _ETHER_TYPE, 0x0800 if is_ipv4 else 0x86DD),
        (_LOAD_BYTE, 9 if is_ipv4 else 6, socket.IPPROTO_TCP),
        *((_LOAD_WORD, offset, word) for offset, word in _split_words(source, source_offset)),
        (_LOAD_INDEXED_HALF_WORD, 0, port),
    ]
    yield (_SET_INDEX_FROM_IP_HEADER, 0, 0, 0) if is_ipv4 else (_SET_INDEX, 0, 0, _IPV6_HEADER_BYTES)
    for load, offset, value in required:
        yield from ((load, 0, 0, offset), (_JUMP_IF_EQUAL, 1, 0, value), _DROP)
    yield from ((_LOAD_INDEXED_BYTE, 0, 0, 13), (_JUMP_IF_SET, 1, 0, _PUSH), _DROP)
    yield from _drop_if_all_equal([(_DEVICE_TYPE, _LOOPBACK)])
    for address in ignored:
        if address.version == source.version:
            yield from _drop_if_all_equal(_split_words(address, source_offset + len(source.packed)))
    yield _KEEP_ONE_BYTE


def _drop_if_all_equal(words: list[tuple[int, int]]) -> Iterator[Instruction]:
    for index, (offset, word) in enumerate(words):
        remaining = 2 * (len(words) - index) - 1
        yield from ((_LOAD_WORD, 0, 0, offset), (_JUMP_IF_EQUAL, 0, remaining, word))
    yield _DROP


def _split_words(address: Address, offset: int) -> list[tuple[int, int]]:
    """Return the offset and the value of each 32-bit word of an address that starts at `offset`."""
    words = struct.iter_unpack("!I", address.packed)
    return [(offset + 4 * index, word) for index, (word,) in enumerate(words)]
