"""Reads how much data processes have sent over TCP. The I/O counters of proc(5) omit send(2) and sendmsg(2).

Source: `struct inet_diag_req_v2` and `struct inet_diag_msg` in include/uapi/linux/inet_diag.h, and
`struct tcp_info` in include/uapi/linux/tcp.h.
"""

import socket
import struct
from collections.abc import Collection
from itertools import islice

from recovery_kits.linux.netlink import DUMP, attributes, responses
from recovery_kits.linux.sockets import socket_inodes

_SOCK_DIAG = 4
_BY_FAMILY = 20
_TCP_INFO = 2  # INET_DIAG_INFO
_STATES = sum(1 << state for state in (1, 4, 8))  # ESTABLISHED, FIN_WAIT1 and CLOSE_WAIT
_MAX_SOCKETS = 50_000  # for each address family
_REQUEST = struct.Struct("=BBBxI48x")  # family, protocol, extensions and states
_INODE = struct.Struct("=68xI")
_BYTES_ACKED = struct.Struct("=120xQ")


def read_sent_bytes(pids: Collection[int]) -> dict[int, int]:
    """Return the acknowledged bytes of each open TCP connection of the processes, by the socket's inode.

    Only this network namespace is visible. Performs blocking I/O. Raises OSError.
    """
    inodes = socket_inodes(pids)
    sent = dict[int, int]()
    for family in (socket.AF_INET, socket.AF_INET6) if inodes else ():
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), _STATES)
        for response in islice(responses(_SOCK_DIAG, _BY_FAMILY, DUMP, body), _MAX_SOCKETS):
            (inode,) = _INODE.unpack_from(response.content)
            if str(inode) in inodes:
                info = dict(attributes(response.content[_INODE.size :])).get(_TCP_INFO, b"")
                if len(info) >= _BYTES_ACKED.size:
                    (sent[inode],) = _BYTES_ACKED.unpack_from(info)
    return sent
