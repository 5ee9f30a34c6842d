"""Inspects and prepares the Unix socket files of a MariaDB or MySQL server. The functions may block."""

import socket
import struct
from contextlib import suppress
from pathlib import Path

from agent.system.files import user_paths

_CREDENTIALS = struct.Struct("=iII")  # struct ucred: the PID, UID and GID.


def listener_pid(path: Path) -> int | None:
    """Return the PID of the process that created the listening socket at `path`, or None if none listens.

    Raise BlockingIOError if the socket's backlog is full, or another OSError.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
        try:
            connection.connect(str(path))
        except FileNotFoundError, ConnectionRefusedError:
            return None
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[0])


def file_identity(path: Path) -> tuple[int, int] | None:
    """Return a value that changes when the file at `path` is replaced, or None if the file is missing."""
    with suppress(FileNotFoundError):
        status = path.stat()
        return status.st_ino, status.st_ctime_ns
    return None


def prepare_socket(path: Path, user: str) -> None:
    """Delete MySQL's lock file as `user`, unless a server listens on the socket.

    MySQL does not start if the lock file is empty or names any running process, as it may after a crash.
    """
    lock = path.with_name(f"{path.name}.lock")
    with suppress(PermissionError), user_paths.acting_as(user):  # The server reports a lock of another user.
        if lock.exists() and listener_pid(path) is None:
            lock.unlink(missing_ok=True)
