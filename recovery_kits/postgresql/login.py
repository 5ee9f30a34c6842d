"""A program that attempts a PostgreSQL login and prints the SQLSTATE with which the server rejects it.

psql prints only the text of a login error, which is in the server's language. The kit runs this program after
psql has failed to connect. It may import only the standard library.

Usage: login.py HOST PORT USER. Source: PostgreSQL's manual, "Frontend/Backend Protocol".
"""

import os
import pwd
import socket
import struct
import sys
from collections.abc import Callable

PROGRAM = __file__
# The results for failures without an error message, and for a login that succeeds or needs a password.
UNREACHABLE, NO_RESPONSE, FORK_FAILED, UNDETERMINED = "08001", "08006", "53000", ""
_TIMEOUT_S = 10.0
_PROTOCOL_3 = 3 << 16
_MAX_MESSAGE_BYTES = 30_000  # libpq uses the same limit to recognize an error in the format of protocol 2.
_MAX_MESSAGES = 1_000
_HEADER = struct.Struct("!cI")  # The message type, and the length including the length field.


def read_sqlstate(read: Callable[[int], bytes]) -> str:
    """Read the server's response to a startup message, and return its SQLSTATE or one of the constants."""
    for _ in range(_MAX_MESSAGES):
        if len(header := read(_HEADER.size)) < _HEADER.size:
            return NO_RESPONSE
        kind, length = _HEADER.unpack(header)
        if not 4 <= length <= _MAX_MESSAGE_BYTES:  # The postmaster reports a failed fork as plain text.
            return FORK_FAILED if kind == b"E" else UNDETERMINED
        body = read(length - 4)
        if kind == b"E":
            codes = (field[1:] for field in body.split(b"\0") if field.startswith(b"C"))
            return next(codes, b"").decode("ascii", errors="replace")
        if kind == b"Z" or (kind == b"R" and any(body)):  # The login is complete, or it needs a password.
            break
    return UNDETERMINED


def _connect(host: str, port: str) -> socket.socket:
    """Connect to a socket directory, an abstract socket name or a host, as libpq does."""
    if not host.startswith(("/", "@")):
        return socket.create_connection((host, int(port)), _TIMEOUT_S)
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(_TIMEOUT_S)
    directory = "\0" + host[1:] if host.startswith("@") else host
    connection.connect(f"{directory}/.s.PGSQL.{port}")
    return connection


def _log_in(host: str, port: str, user: str) -> str:
    # `peer` authentication uses the effective UID. It changes only now, because the user may not be allowed
    # to read the interpreter's files.
    if host.startswith(("/", "@")):
        account = pwd.getpwnam(user)
        if account.pw_uid != os.geteuid():  # The user chooses the socket, so root's groups must not apply.
            os.initgroups(user, account.pw_gid)
            os.setegid(account.pw_gid)
            os.seteuid(account.pw_uid)
    body = b"user\0%s\0database\0postgres\0\0" % os.fsencode(user)
    try:
        with _connect(host, port) as connection, connection.makefile("rb") as stream:
            try:
                connection.sendall(struct.pack("!II", 8 + len(body), _PROTOCOL_3) + body)
            except BrokenPipeError:  # The server has already sent its error.
                return read_sqlstate(stream.read)
            return read_sqlstate(stream.read)
    except FileNotFoundError, ConnectionRefusedError:
        return UNREACHABLE
    except TimeoutError, BlockingIOError, ConnectionError:
        return NO_RESPONSE
    except OSError:
        return UNDETERMINED


if __name__ == "__main__":
    sys.stdout.write(_log_in(*sys.argv[1:]))
