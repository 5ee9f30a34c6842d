"""Reads from the kernel's socket table whether local TCP servers accept the clients that wait for them.

Source: `struct inet_diag_req_v2` and `struct inet_diag_msg` in include/uapi/linux/inet_diag.h.
"""

import socket
import struct
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from recovery_kits.linux.netlink import DUMP, responses

_SOCK_DIAG = 4
_BY_FAMILY = 20
_ESTABLISHED, _CLOSE_WAIT, _LISTEN = 1, 8, 10
_MAX_SOCKETS = 50_000  # for each address family
_REQUEST = struct.Struct("=BBxxI2s46x")  # family, protocol, states and local port
_SOCKET = struct.Struct("=xB2x2s2x16s20xQ4xI8xI")  # state, local port and address, cookie, queue and inode
_MAPPED_PREFIX = bytes(10) + b"\xff\xff"


class _Socket(NamedTuple):
    state: int
    port: int
    address: bytes  # It is all zeros for a wildcard.
    cookie: int  # The kernel never reuses it.
    queued: int  # For a listener, the length of its accept queue.
    inode: int  # A connection has none until it is accepted.


class AcceptQueue(NamedTuple):
    """One sample of the listeners of a port that has waiting clients. Connections are given by cookie."""

    inodes: frozenset[str]  # Those of the listeners.
    # The length before and after the connections were listed. It includes those that the client has reset.
    length_before: int
    length_after: int
    waiting: frozenset[int]
    accepted: frozenset[int]
    has_live_client: bool  # Whether a waiting client has not closed its connection yet.

    def has_moved_since(self, earlier: AcceptQueue) -> bool:
        """Return whether the server has accepted a connection since an earlier sample of the same port.

        Only `accept` shortens a queue, so the queue of a frozen server grows by one for each new client. That
        tells it from the queue of a busy server, which may be equally full at every sample.
        """
        growth = self.length_after - earlier.length_before
        return (
            self.inodes != earlier.inodes
            or self.length_before < earlier.length_after
            or growth < len(self.waiting - earlier.waiting)
            or not self.accepted <= earlier.accepted
        )


def sample_queues() -> dict[int, AcceptQueue]:
    """Return the accept queues that are not empty, by port. Performs blocking I/O. Raises OSError.

    While all are empty, the kernel lists only the listeners.
    """
    before = _list_busy_listeners()
    if not before:
        return {}
    connections = {port: _list_connections(port, listeners) for port, listeners in before.items()}
    return {
        port: AcceptQueue(
            inodes=frozenset(str(listener.inode) for listener in listeners),
            length_before=sum(listener.queued for listener in before[port]),
            length_after=sum(listener.queued for listener in listeners),
            waiting=frozenset(found.cookie for found in connections[port] if not found.inode),
            accepted=frozenset(found.cookie for found in connections[port] if found.inode),
            has_live_client=any(
                found.state == _ESTABLISHED and not found.inode for found in connections[port]
            ),
        )
        for port, listeners in _list_busy_listeners().items()
        if port in before
    }


def _list_connections(port: int, listeners: list[_Socket]) -> list[_Socket]:
    """Return the connections of some listeners. Another server may use their port at another address."""
    addresses = {listener.address for listener in listeners}
    has_wildcard = not all(map(any, addresses))
    connections = _list_sockets(1 << _ESTABLISHED | 1 << _CLOSE_WAIT, port)
    return [found for found in connections if has_wildcard or found.address in addresses]


def _list_busy_listeners() -> dict[int, list[_Socket]]:
    listeners = defaultdict[int, list[_Socket]](list)
    for listener in _list_sockets(1 << _LISTEN):
        if listener.queued:
            listeners[listener.port].append(listener)
    return listeners


def _list_sockets(states: int, port: int = 0) -> Iterator[_Socket]:
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, states, port.to_bytes(2))
        for response in islice(responses(_SOCK_DIAG, _BY_FAMILY, DUMP, body), _MAX_SOCKETS):
            state, local_port, address, cookie, queued, inode = _SOCKET.unpack_from(response.content)
            if port in {0, int.from_bytes(local_port)}:
                address = address[:4] if family == socket.AF_INET else address.removeprefix(_MAPPED_PREFIX)
                yield _Socket(state, int.from_bytes(local_port), address, cookie, queued, inode)
