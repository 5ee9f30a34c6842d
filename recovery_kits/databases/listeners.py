"""Lists the sockets on which a process listens, according to proc(5).

The functions read the host's socket tables, which grow with the number of connections, so call them in a
worker thread and not in every check.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from agent.system.processes import procfs
from recovery_kits.linux.processes import Process

Address = IPv4Address | IPv6Address

_TCP_LISTEN = "0A"


def unix_listeners(process: Process) -> list[str]:
    """Return the paths to which a process has bound its listening Unix sockets, even if they were deleted."""
    inodes = _socket_inodes(process)
    try:
        listeners = procfs.read_unix_listeners(process.pid)
    except procfs.EXITED:
        return []
    return sorted(address for inode, address in listeners if inode in inodes)


def tcp_listeners(process: Process) -> set[tuple[Address, int]]:
    """Return the address and port of each listening TCP socket of a process."""
    inodes = _socket_inodes(process)
    rows = (row for table in ("tcp", "tcp6") for row in _rows(process, table))
    return {_parse_endpoint(row[1]) for row in rows if row[3] == _TCP_LISTEN and row[9] in inodes}


def has_socket(process: Process, path: str) -> bool:
    """Return whether a process listens on a Unix socket that it has bound to `path`."""
    return path in unix_listeners(process)


def _socket_inodes(process: Process) -> set[str]:
    try:
        return set(procfs.read_socket_inodes(process.pid))
    except procfs.EXITED:
        return set()


def _rows(process: Process, table: str) -> Iterator[list[str]]:
    """Yield the fields of each socket in a TCP table of the network namespace of a process."""
    with suppress(*procfs.EXITED):  # The table is also missing if IPv6 is disabled.
        yield from map(str.split, procfs.read_lines(process.pid, f"net/{table}")[1:])


def _parse_endpoint(text: str) -> tuple[Address, int]:
    """Parse `ADDRESS:PORT` in hexadecimal, where the address consists of 32-bit words in host byte order."""
    address, _, port = text.partition(":")
    words = (int(address[at : at + 8], 16) for at in range(0, len(address), 8))
    return ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words)), int(port, 16)
