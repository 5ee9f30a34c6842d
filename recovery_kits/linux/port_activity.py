"""Reads from the kernel's socket table whether a local server is still answering its clients.

Source: `struct inet_diag_req_v2` and `struct inet_diag_msg` in include/uapi/linux/inet_diag.h, and
`struct tcp_info` in include/uapi/linux/tcp.h.
"""

import errno
import socket
import struct
from collections.abc import Collection
from itertools import islice

from recovery_kits.linux.netlink import DUMP, MESSAGE_BYTES, attributes, messages, open_socket, responses

_SOCK_DIAG = 4
_BY_FAMILY = 20
_TCP_INFO = 2  # INET_DIAG_INFO
_TIME_WAIT = 6
_TIME_WAIT_MS = 60_000
# ESTABLISHED, FIN_WAIT1, FIN_WAIT2, TIME_WAIT and CLOSE_WAIT.
_STATES = sum(1 << state for state in (1, 4, 5, _TIME_WAIT, 8))
_MAX_SOCKETS = 50_000  # for each address family
_REQUEST = struct.Struct("=BBBxI2s46x")  # family, protocol, extensions, states and local port
_CLOSE_GROUPS = (1, 3)  # SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY
_MAX_REPORTS = 500  # More than the subscription's buffer holds by default.
_PORTS = struct.Struct("!4xHH")  # local and remote
_SOCKET = struct.Struct("=xB50xI16x")  # state, and the remaining time of its timer
_INFO = struct.Struct("=44xI108xI")  # tcpi_last_data_sent and tcpi_data_segs_out


def has_answered(port: int, within_ms: float, own_ports: Collection[int] = ()) -> bool:
    """Return whether the server on a local TCP port has recently sent data or finished a connection.

    The kernel accepts connections and acknowledges requests even for a frozen process, so neither counts.
    Nor do the caller's connections, which come from `own_ports`. Performs blocking I/O. Raises OSError.
    """
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), _STATES, port.to_bytes(2))
        sockets = islice(responses(_SOCK_DIAG, _BY_FAMILY, DUMP, body), _MAX_SOCKETS)
        if any(_shows_answer(each.content, port, within_ms, own_ports) for each in sockets):
            return True
    return False


class ClosedConnections:
    """A subscription to the kernel's reports of closed TCP connections.

    A connection that the client closes first leaves the socket table at once, so only its report shows that
    it was answered.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def has_answered(self, port: int, within_ms: float, own_ports: Collection[int] = ()) -> bool:
        """Return whether a connection that was closed since the previous call had just been answered.

        The first call subscribes. Never blocks. Raises OSError.
        """
        self._socket = self._socket or open_socket(_SOCK_DIAG, _CLOSE_GROUPS)
        reports = list[bytes]()
        for _ in range(_MAX_REPORTS):
            try:
                data = self._socket.recv(MESSAGE_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # The reports that fitted are still in the buffer.
                    raise
            else:
                reports += (each.content for each in messages(data))
        return any(_shows_answer(report, port, within_ms, own_ports) for report in reports)

    def close(self) -> None:
        """End the subscription, because the kernel writes a report for each connection of the host."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _shows_answer(content: bytes, port: int, within_ms: float, own_ports: Collection[int]) -> bool:
    local_port, remote_port = _PORTS.unpack_from(content)
    if local_port != port or remote_port in own_ports:
        return False
    state, remaining_ms = _SOCKET.unpack_from(content)
    if state == _TIME_WAIT:  # Only the side that closes first reaches this state.
        return bool(_TIME_WAIT_MS - remaining_ms < within_ms)
    info = dict(attributes(content[_SOCKET.size :])).get(_TCP_INFO, b"")
    if len(info) < _INFO.size:
        return False
    idle_ms, segments = _INFO.unpack_from(info)
    return bool(segments and idle_ms < within_ms)
