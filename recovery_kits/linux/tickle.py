"""Tickle ACKs, which make a client notice that its TCP connection ended with the previous owner.

A client accepts a reset only with the right sequence number, which this node does not know. It does, however,
answer an unexpected segment with an ACK that contains that number (RFC 9293 §3.10.7.4, RFC 5961 §4). This
node's kernel has no such connection, and answers that ACK with a valid reset.

Invariants:
- A tickle carries neither data nor a reset, so it cannot harm a connection that is alive.
"""

import socket
from collections.abc import Iterable
from contextlib import suppress

from agent.system.addresses import require_local
from recovery_kits.linux.connections import Address, Connection
from recovery_kits.linux.tcp_segments import ACK, SYN, build_segment

# Each tickle consists of two segments. Connection tracking on this node's side starts to track the flow with
# the ACK. Linux connection tracking on the client's side, for example the NAT of a container, discards the
# ACK because of its sequence number, but lets the SYN-ACK pass.
_SEGMENTS = (ACK, SYN | ACK)
# Segments for a neighbor that is down stay in the send buffer, where they must not crowd out the others.
_SO_SNDBUFFORCE, _SEND_BUFFER_BYTES = 32, 8 << 20


def send_tickles(source: Address, connections: Iterable[Connection]) -> None:
    """Send a tickle from the local address `source` to the remote endpoint of each connection.

    Requires CAP_NET_RAW. Raise OSError if `source` is not on this node, or if no tickle could be sent. A
    client that is unreachable does not affect the others.
    """
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    failure, sent_any = None, False
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP) as raw:
        require_local(source)
        raw.bind((str(source), 0))
        with suppress(PermissionError):  # In a user namespace, the default size has to suffice.
            raw.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SEND_BUFFER_BYTES)
        for connection in connections:
            destination = (socket.inet_ntop(family, connection.remote), 0)
            local, remote = (
                (source.packed, connection.local_port),
                (connection.remote, connection.remote_port),
            )
            for flags in _SEGMENTS:
                try:
                    raw.sendto(build_segment(local, remote, flags), destination)
                except OSError as error:
                    failure = error
                else:
                    sent_any = True
    if failure is not None and not sent_any:
        raise failure
