"""Detects the sockets and the shared memory through which processes may send data that no counter shows.

The kernel counts the output of send(2) only for a TCP connection, and only while it is open.
Source: `struct unix_diag_req` and `struct unix_diag_msg` in include/uapi/linux/unix_diag.h.

Invariants:
- A socket that is not known to be measurable or harmless counts as output, and so does a failed query.
- Writable memory that another program can map counts as output.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice

from agent.system import procfs
from recovery_kits.linux.netlink import DUMP, as_u32, attributes, responses
from recovery_kits.linux.sent_bytes import read_sent_bytes
from recovery_kits.linux.sockets import bound_sockets

MAX_DESCRIPTORS = 1_024  # for each process, as in `read_sent_bytes`
MIN_PAUSE_S = 0.001  # A connection within a data center lasts about this long.
MAX_CPU_SHARE = 0.1
_MAX_SOCKETS = 50_000
# The kernel's names for memory that only a process's own descendants can share.
_OWN_MEMORY = ("/dev/zero ", "/[aio] ")
_LOG_DESCRIPTORS = frozenset({1, 2})
_SOCK_DIAG = 4
_BY_FAMILY = 20
_LISTEN = 10  # TCP_LISTEN, which Unix sockets also use
_ALL_STATES = 0xFFFF_FFFF
_SHOW_PEER = 4  # UDIAG_SHOW_PEER
_PEER = 2  # UNIX_DIAG_PEER
_UNIX_REQUEST = struct.Struct("=BxxxI4xI8x")  # family, states and attributes
_UNIX_RESPONSE = struct.Struct("=xxBxI8x")  # state and inode


class SocketWatch:
    """The search for unmeasurable output of an application. A finding is final."""

    def __init__(self) -> None:
        self.may_send = False
        self._known: set[int] | None = None  # The inodes at the first poll.

    def poll(self, pids: Collection[int], duration_s: float) -> None:
        """Inspect the processes repeatedly, until a finding or for `duration_s`. Performs blocking I/O."""
        end_s = time.monotonic() + duration_s
        while not self.may_send and time.monotonic() < end_s:
            before_s = time.thread_time()
            try:
                is_first = self._known is None
                self.may_send = self._has_unmeasurable_socket(pids) or (is_first and _shares_memory(pids))
            except OSError:
                self.may_send = True
            time.sleep(max(MIN_PAUSE_S, (time.thread_time() - before_s) * (1 / MAX_CPU_SHARE - 1)))

    def _has_unmeasurable_socket(self, pids: Collection[int]) -> bool:
        sockets = list(_list_sockets(pids))
        inodes = {inode for _, inode in sockets}
        if self._known is not None:
            return not inodes <= self._known  # A new connection may close before its counter is read.
        self._known = inodes
        logs = {inode for number, inode in sockets if number in _LOG_DESCRIPTORS}
        tcp = {*read_sent_bytes(pids), *(int(listener.inode) for listener in bound_sockets("TCP"))}
        return not inodes <= tcp | _list_harmless_unix_sockets(inodes, logs)


def _shares_memory(pids: Collection[int]) -> bool:
    """Return whether one of the processes can write to a mapped file or a shared memory segment."""
    for pid in pids:
        with suppress(*procfs.EXITED):
            for mapping in procfs.read_mappings(pid):
                if mapping.permissions in {"rw-s", "rwxs"} and not mapping.target.startswith(_OWN_MEMORY):
                    return True
    return False


def _list_sockets(pids: Collection[int]) -> Iterator[tuple[int, int]]:
    """Yield the descriptor and the inode of each socket of the processes and their descendants.

    A script may send its data with brief commands. Raise OSError if the list would be incomplete.
    """
    pending = set(pids)
    visited = set[int]()
    while pending:
        pid = pending.pop()
        visited.add(pid)
        with suppress(*procfs.EXITED):
            for number, target in _read_descriptors(pid):
                if target.startswith("socket:["):
                    yield number, int(target.removeprefix("socket:[").removesuffix("]"))
            for thread in procfs.list_threads(pid):
                pending.update(set(procfs.list_children(pid, thread)) - visited)


def _read_descriptors(pid: int) -> list[tuple[int, str]]:
    try:
        descriptors = list(procfs.read_descriptors(pid, MAX_DESCRIPTORS))
    except PermissionError:
        procfs.read_stat(pid)  # The kernel also denies access to the links of a process that has just exited.
        raise
    if len(descriptors) == MAX_DESCRIPTORS:
        raise OSError(f"the process {pid} has too many descriptors to inspect")
    return descriptors


def _list_harmless_unix_sockets(own: Collection[int], logs: Collection[int]) -> set[int]:
    """Return the inodes of the Unix sockets that listen, are among `logs`, or have their peer in `own`."""
    harmless = set[int]()
    body = _UNIX_REQUEST.pack(socket.AF_UNIX, _ALL_STATES, _SHOW_PEER)
    for response in islice(responses(_SOCK_DIAG, _BY_FAMILY, DUMP, body), _MAX_SOCKETS):
        state, inode = _UNIX_RESPONSE.unpack_from(response.content)
        peer = dict(attributes(response.content[_UNIX_RESPONSE.size :])).get(_PEER)
        if state == _LISTEN or inode in logs or (peer is not None and as_u32(peer) in own):
            harmless.add(inode)
    return harmless
