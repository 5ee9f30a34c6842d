"""Sockets that are bound to this node's address on a comm path, even before the address is configured."""

import asyncio
import contextlib
import socket
from ipaddress import IPv4Address, IPv6Address

Address = IPv4Address | IPv6Address

_IP_FREEBIND = 15  # From linux/in.h. Python does not define this constant.
_IPV6_FREEBIND = 78  # From linux/in6.h.
_RECEIVE_BUFFER_BYTES = 1 << 20  # The kernel caps this value at net.core.rmem_max.
_BACKLOG = 16
_IP_MTU, _IPV6_MTU = 14, 24
_MAX_PACKET_BYTES = 65_535
# Segments of this size fit the minimum MTU of IPv6, so they pass a network that silently drops large packets.
_MAX_SEGMENT_BYTES = 1_200
UDP_OVERHEAD_BYTES = {4: 28, 6: 48}  # The length of the IP and UDP headers, by IP version.


def udp(local: Address, port: int) -> socket.socket:
    """Return a non-blocking UDP socket bound to `local`, for sending and for receiving from any address."""
    return _bound(socket.SOCK_DGRAM, local, port)


def udp_from(local: Address, remote: Address, port: int) -> socket.socket | None:
    """Return a connected UDP socket that shares the port of the `udp` socket and receives only from `remote`.

    A flood from another address then fills only the buffer of the unconnected socket. Return None if there is
    no route to `remote` yet, in which case its datagrams arrive on the unconnected socket.
    """
    sock = _bound(socket.SOCK_DGRAM, local, port)
    try:
        sock.connect((str(remote), port))
    except OSError:
        sock.close()
        return None
    return sock


def listener(local: Address, port: int) -> socket.socket:
    """Return a non-blocking TCP socket that listens on `local`. Raise OSError if the port is in use."""
    sock = _bound(socket.SOCK_STREAM, local, port)
    sock.listen(_BACKLOG)
    return sock


async def accept(listening: socket.socket) -> tuple[socket.socket, str]:
    """Wait for a connection, and return its non-blocking socket and its remote address. Raises OSError.

    Unlike asyncio's `sock_accept`, this always yields to other tasks, and leaks no socket if it is cancelled.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listening, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(listening)
    sock, address = listening.accept()
    sock.setblocking(False)
    return sock, address[0].partition("%")[0]


def outgoing(local: Address) -> socket.socket:
    """Return a non-blocking TCP socket bound to `local`, so that its connection uses that address's comm
    path.
    """
    return _bound(socket.SOCK_STREAM, local, 0)


def route_mtu(local: Address, remote: Address, port: int) -> int:
    """Return the MTU of the route from `local` to `remote`, or 0 if it cannot be determined.

    The result reflects the ICMP messages with which routers have reported a smaller MTU.
    """
    option = (socket.IPPROTO_IP, _IP_MTU) if local.version == 4 else (socket.IPPROTO_IPV6, _IPV6_MTU)
    try:
        with _bound(socket.SOCK_DGRAM, local, 0) as sock:
            sock.connect((str(remote), port))
            return min(sock.getsockopt(*option), _MAX_PACKET_BYTES)
    except OSError:
        return 0


def check_port(local: Address, port: int) -> None:
    """Check that this process can bind the TCP and UDP port. Raise OSError if it is in use or not
    permitted.
    """
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        _bound(kind, local, port).close()


def _bound(kind: socket.SocketKind, local: Address, port: int) -> socket.socket:
    family = socket.AF_INET if local.version == 4 else socket.AF_INET6
    with contextlib.ExitStack() as undo:
        sock = undo.enter_context(socket.socket(family, kind))
        sock.setblocking(False)
        if local.version == 4:
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind is socket.SOCK_STREAM:
            # A restarted agent must not have to wait for connections in TIME_WAIT.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _MAX_SEGMENT_BYTES)
        else:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
            # Lets the per-peer sockets, which belong to the same user, share the port.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        try:
            sock.bind((str(local), port))
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"{local} port {port}") from error
        undo.pop_all()
        return sock
