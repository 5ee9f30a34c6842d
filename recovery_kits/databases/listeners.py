"""Lists the sockets on which a process listens, according to proc(5).

The functions read the host's socket tables, which grow with the number of connections, so call them in a
worker thread and not in every check.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from recovery_kits.linux.processes import Process

Address = IPv4Address | IPv6Address

_PROC = Path("/proc")
_TCP_LISTEN, _UNIX_LISTEN = "0A", "00010000"  # The state TCP_LISTEN, and the flag __SO_ACCEPTCON.


def unix_listeners(process: Process) -> list[str]:
    """Return the paths to which a process has bound its listening Unix sockets, even if they were deleted."""
    inodes = _socket_inodes(process)
    rows = _rows(process, "unix", columns=8)
    return sorted(row[7] for row in rows if row[3] == _UNIX_LISTEN and row[6] in inodes)


def tcp_listeners(process: Process) -> set[tuple[Address, int]]:
    """Return the address and port of each listening TCP socket of a process."""
    inodes = _socket_inodes(process)
    rows = (row for table in ("tcp", "tcp6") for row in _rows(process, table, columns=11))
    return {_parse_endpoint(row[1]) for row in rows if row[3] == _TCP_LISTEN and row[9] in inodes}


def has_socket(process: Process, path: str) -> bool:
    """Return whether a process listens on a Unix socket that it has bound to `path`."""
    return path in unix_listeners(process)


def _socket_inodes(process: Process) -> set[str]:
    inodes = set[str]()
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
        for descriptor in (_PROC / str(process.pid) / "fd").iterdir():
            with suppress(FileNotFoundError):  # The descriptor was closed in the meantime.
                if (target := str(descriptor.readlink())).startswith("socket:["):
                    inodes.add(target.removeprefix("socket:[").removesuffix("]"))
    return inodes


def _rows(process: Process, table: str, columns: int) -> Iterator[list[str]]:
    """Yield the complete rows of a socket table in the network namespace of a process."""
    path = _PROC / str(process.pid) / "net" / table
    # The table is missing if the process has exited or IPv6 is disabled.
    with suppress(FileNotFoundError, ProcessLookupError), path.open(errors="surrogateescape") as lines:
        for line in lines:
            if len(row := line.rstrip("\n").split(None, columns - 1)) == columns:
                yield row


def _parse_endpoint(text: str) -> tuple[Address, int]:
    """Parse `ADDRESS:PORT` in hexadecimal, where the address consists of 32-bit words in host byte order."""
    address, _, port = text.partition(":")
    words = (int(address[at : at + 8], 16) for at in range(0, len(address), 8))
    return ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words)), int(port, 16)
