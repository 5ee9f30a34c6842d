"""Lists, creates and deletes the kernel's connection tracking entries of translated flows, through netlink.

All functions block, and raise OSError on failure. The `conntrack` program is not used, because it can load a
list only from version 1.4.7.

Source: include/uapi/linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterable
from itertools import islice
from pathlib import Path

from recovery_kits.haproxy.forwarding.nftables import IPV4_HEADER, NETFILTER
from recovery_kits.linux.netlink import (
    CREATE,
    DUMP,
    EXCLUSIVE,
    attribute,
    attributes,
    nested,
    responses,
    send_batch,
)
from recovery_kits.sdk.flows import Flow

_NEW, _GET, _DELETE = 0x100, 0x101, 0x102
_ORIGINAL, _REPLY, _STATUS, _PROTOCOL_INFO, _SOURCE_NAT, _TIMEOUT = 1, 2, 3, 4, 6, 7
_DESTINATION_NAT, _STATUS_MASK = 13, 26
_SEEN_REPLY, _ASSURED, _CONFIRMED, _HAS_DESTINATION_NAT = 2, 4, 8, 32
_TCP_INFO, _TCP_STATE, _TCP_ORIGINAL_FLAGS, _TCP_REPLY_FLAGS = 1, 1, 4, 5
_ESTABLISHED, _FIN_WAIT, _CLOSE_WAIT = 3, 4, 5  # Data can still flow in each of these states.
# The flags SACK_PERM and BE_LIBERAL with their mask. This node has not seen the handshake, so it cannot
# validate sequence numbers.
_MIDSTREAM = bytes([0x0A, 0x0A])
_TCP_TIMEOUT_S, _UDP_TIMEOUT_S = 86_400, 120  # The kernel's own timeouts apply from the next packet.
_BATCH = 64  # The kernel's error responses to one batch must fit in the socket's receive buffer.
# A TCP or UDP tuple without its attribute headers: source, destination, protocol and the two ports.
_TUPLE = struct.Struct("!8x4s4x4s8xB7xH6xH2x")


def list_entries(protocol: int, endpoints: Collection[tuple[bytes, int]]) -> dict[Flow, bool]:
    """Return each translated flow to one of `endpoints`, and whether the flow is open.

    A UDP entry that was created without translation counts as a closed flow whose target is the endpoint
    itself. Until that entry is deleted, its client bypasses the rules for as long as it keeps sending.
    """
    is_udp = protocol == socket.IPPROTO_UDP
    wanted = _HAS_DESTINATION_NAT.to_bytes(4)  # Kernels before 5.15 ignore this filter.
    body = IPV4_HEADER + (b"" if is_udp else attribute(_STATUS, wanted) + attribute(_STATUS_MASK, wanted))
    found = {}
    for message in responses(NETFILTER, _GET, DUMP, body):
        parts = dict(attributes(message.content[len(IPV4_HEADER) :]))
        is_translated = bool(int.from_bytes(parts[_STATUS]) & _HAS_DESTINATION_NAT)
        if len(parts[_ORIGINAL]) != _TUPLE.size or not (is_translated or is_udp):
            continue
        remote, local, number, remote_port, local_port = _TUPLE.unpack(parts[_ORIGINAL])
        if number == protocol and (local, local_port) in endpoints:
            target, _, _, target_port, nat_port = _TUPLE.unpack_from(parts[_REPLY])
            flow = Flow(protocol, local, local_port, remote, remote_port, target, target_port, nat_port)
            found[flow] = is_translated and (_PROTOCOL_INFO not in parts or _is_open(parts[_PROTOCOL_INFO]))
    return found


def create_entries(flows: Collection[Flow]) -> None:
    """Create an established entry for each flow, in place of any entry that conflicts with it."""
    delete_entries(flows)
    replies = (
        _encode_tuple(_REPLY, flow.protocol, (flow.target, flow.target_port), (flow.local, flow.nat_port))
        for flow in flows
    )
    _send(_DELETE, replies, tolerated=errno.ENOENT)
    _send(_NEW, map(_encode_entry, flows), tolerated=errno.EEXIST, flags=CREATE | EXCLUSIVE)


def delete_entries(flows: Iterable[Flow]) -> None:
    """Delete the entry of each flow that has one."""
    _send(_DELETE, map(_encode_original, flows), tolerated=errno.ENOENT)


def read_usage() -> float:
    """Return the fraction of the kernel's table that is in use, by any program."""
    count, limit = (
        int(Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").read_bytes()) for name in ("count", "max")
    )
    return count / limit if limit else 0.0


def _is_open(protocol_info: bytes) -> bool:
    tcp = dict(attributes(protocol_info))[_TCP_INFO]
    state = next(value[0] for kind, value in attributes(tcp) if kind == _TCP_STATE)
    return state in {_ESTABLISHED, _FIN_WAIT, _CLOSE_WAIT}


def _send(kind: int, bodies: Iterable[bytes], *, tolerated: int, flags: int = 0) -> None:
    remaining = (IPV4_HEADER + body for body in bodies)
    while batch := list(islice(remaining, _BATCH)):
        for code in send_batch(NETFILTER, kind, batch, flags):
            if code != tolerated:
                raise OSError(code, f"cannot change a connection tracking entry: {os.strerror(code)}")


def _encode_entry(flow: Flow) -> bytes:
    is_tcp = flow.protocol == socket.IPPROTO_TCP
    tcp = attribute(_TCP_STATE, bytes([_ESTABLISHED]))
    tcp += attribute(_TCP_ORIGINAL_FLAGS, _MIDSTREAM) + attribute(_TCP_REPLY_FLAGS, _MIDSTREAM)
    return (
        _encode_original(flow)
        + _encode_tuple(_REPLY, flow.protocol, (flow.local, flow.local_port), (flow.remote, flow.remote_port))
        + attribute(_STATUS, (_SEEN_REPLY | _ASSURED | _CONFIRMED).to_bytes(4))
        + attribute(_TIMEOUT, (_TCP_TIMEOUT_S if is_tcp else _UDP_TIMEOUT_S).to_bytes(4))
        + _encode_translation(_DESTINATION_NAT, flow.target, flow.target_port)
        + _encode_translation(_SOURCE_NAT, flow.local, flow.nat_port)
        + (nested(_PROTOCOL_INFO, nested(_TCP_INFO, tcp)) if is_tcp else b"")
    )


def _encode_original(flow: Flow) -> bytes:
    return _encode_tuple(
        _ORIGINAL, flow.protocol, (flow.remote, flow.remote_port), (flow.local, flow.local_port)
    )


def _encode_tuple(
    kind: int, protocol: int, source: tuple[bytes, int], destination: tuple[bytes, int]
) -> bytes:
    """Encode CTA_TUPLE_IP with the two addresses, and CTA_TUPLE_PROTO with the protocol and the two ports."""
    addresses = attribute(1, source[0]) + attribute(2, destination[0])
    ports = attribute(2, source[1].to_bytes(2)) + attribute(3, destination[1].to_bytes(2))
    return nested(kind, nested(1, addresses) + nested(2, attribute(1, bytes([protocol])) + ports))


def _encode_translation(kind: int, address: bytes, port: int) -> bytes:
    """Encode CTA_NAT_V4_MINIP and CTA_PROTONAT_PORT_MIN. The upper ends of the ranges default to these."""
    return nested(kind, attribute(1, address) + nested(3, attribute(1, port.to_bytes(2))))
