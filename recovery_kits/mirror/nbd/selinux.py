"""Keeps SELinux from denying the kernel's I/O on an NBD socket.

Before commit 81ccca31214e (Linux 6.18), the kernel may send a request with the credentials of the process
that does the I/O. SELinux then checks that process, such as a confined database, against the socket's label.
It exempts only sockets with the kernel's own label, like those of the NFS client. An NBD socket therefore
gets that label, which needs no policy module and grants nothing to any service.

Invariants:
- No other socket gets the label. The setting belongs to one thread, and is undone before that thread runs
  other code.
- A policy that refuses the label does not prevent the connection.
"""

import errno
import os
import socket
from contextlib import suppress
from pathlib import Path

_KERNEL_LABEL = Path("/sys/fs/selinux/initial_contexts/kernel")
_NEW_SOCKET_LABEL = Path("/proc/thread-self/attr/sockcreate")
_DEFAULT_LABEL = b"\n"


def is_enabled() -> bool:
    """Return whether this host runs SELinux. A permissive host counts, because it may enforce later."""
    return os.access(_KERNEL_LABEL, os.R_OK)


def create_socket(family: socket.AddressFamily) -> socket.socket:
    """Return a stream socket with the kernel's label, or an ordinary one if that label is unavailable."""
    with suppress(OSError):
        label = _KERNEL_LABEL.read_bytes()
        with _NEW_SOCKET_LABEL.open("wb", buffering=0) as setting:
            os.pwrite(setting.fileno(), label, 0)
            try:
                return socket.socket(family, socket.SOCK_STREAM)
            finally:
                os.pwrite(setting.fileno(), _DEFAULT_LABEL, 0)
    return socket.socket(family, socket.SOCK_STREAM)


def create_listener() -> socket.socket:
    """Return an unbound Unix socket, which passes the kernel's label on to the connections that it accepts.

    The socket is an ordinary one if the label is unavailable, or would keep the agent's helpers out.
    """
    if is_enabled() and _is_connection_denied():
        return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    return create_socket(socket.AF_UNIX)


def _is_connection_denied() -> bool:
    with (
        create_socket(socket.AF_UNIX) as listener,
        socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client,
    ):
        listener.bind("")  # The kernel chooses an abstract address.
        listener.listen(1)
        client.setblocking(False)
        return client.connect_ex(listener.getsockname()) == errno.EACCES
