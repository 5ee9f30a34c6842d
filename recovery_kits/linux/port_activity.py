"""Reads from the kernel's socket table whether a local server is still answering its clients.

Source: `struct inet_diag_req_v2` and `struct inet_diag_msg` in include/uapi/linux/inet_diag.h, and
`struct tcp_info` in include/uapi/linux/tcp.h.
"""

from __future__ import annotations

import socket
import struct
from itertools import islice

from recovery_kits.linux.netlink import DUMP, attributes, responses

_SOCK_DIAG = 4
_BY_FAMILY = 20
_TCP_INFO = 2  # INET_DIAG_INFO
_TIME_WAIT = 6
_TIME_WAIT_MS = 60_000
# ESTABLISHED, FIN_WAIT1, FIN_WAIT2, TIME_WAIT and CLOSE_WAIT.
_STATES = sum(1 << state for state in (1, 4, 5, _TIME_WAIT, 8))
_MAX_SOCKETS = 50_000  # for each address family
_REQUEST = struct.Struct("=BBBxI2s46x")  # family, protocol, extensions, states and local port
_SOCKET = struct.Struct("=xB50xI16x")  # state, and the remaining time of its timer
_INFO = struct.Struct("=44xI108xI")  # tcpi_last_data_sent and tcpi_data_segs_out


def has_answered(port: int, within_ms: float) -> bool:
    """Return whether the server on a local TCP port has recently sent data or finished a connection.

    The kernel accepts connections and acknowledges requests even for a frozen process, so neither counts.
    Performs blocking I/O. Raises OSError.
    """
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), _STATES, port.to_bytes(2))
        sockets = islice(responses(_SOCK_DIAG, _BY_FAMILY, DUMP, body), _MAX_SOCKETS)
        if any(_is_recent(response.content, within_ms) for response in sockets):
            return True
    return False


def _is_recent(content: bytes, within_ms: float) -> bool:
    state, remaining_ms = _SOCKET.unpack_from(content)
    if state == _TIME_WAIT:  # Only the side that closes first reaches this state.
        return bool(_TIME_WAIT_MS - remaining_ms < within_ms)
    info = dict(attributes(content[_SOCKET.size :])).get(_TCP_INFO, b"")
    if len(info) < _INFO.size:
        return False
    idle_ms, segments = _INFO.unpack_from(info)
    return bool(segments and idle_ms < within_ms)
