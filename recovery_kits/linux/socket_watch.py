"""Detects the sockets and the shared memory through which processes may send data that no counter shows.

The kernel counts the output of send(2) only for a TCP connection, and only while it is open.
Source: `struct unix_diag_req` and `struct unix_diag_msg` in include/uapi/linux/unix_diag.h.

Invariants:
- A socket that is not known to be measurable or harmless counts as output, and so does a failed query.
- A socket that is opened after the first inspection counts as output, however briefly it exists.
- Writable memory that another program can map counts as output.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain, islice

from agent.system import procfs
from recovery_kits.linux.netlink import DUMP, as_u32, attributes, responses
from recovery_kits.linux.sent_bytes import read_sent_bytes
from recovery_kits.linux.socket_counter import SocketCounter
from recovery_kits.linux.sockets import bound_sockets

MAX_DESCRIPTORS = 1_024  # for each process, as in `read_sent_bytes`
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
        self._counter = SocketCounter()
        self._lock = threading.Lock()  # An inspection continues in its thread after its task is cancelled.

    def inspect(self, pids: Collection[int]) -> None:
        """Search the processes' current state, and their calls since the first inspection. May block."""
        with self._lock:
            try:
                self.may_send = self.may_send or self._has_unmeasurable_output(pids)
            except OSError:
                self.may_send = True
            if self.may_send:
                self._counter.close()

    def close(self) -> None:
        """End the search, after which any output is possible. May block."""
        with self._lock:
            self.may_send = True
            self._counter.close()

    def _has_unmeasurable_output(self, pids: Collection[int]) -> bool:
        threads = _list_threads(pids)
        # The counting starts before the sockets are listed, so that no socket escapes both.
        self._counter.attach(chain.from_iterable(threads.values()))
        # A new connection may close before the number of its sent bytes is read.
        return self._counter.has_opened_socket() or _has_unmeasurable_socket(threads) or _shares_memory(pids)


def _list_threads(pids: Collection[int]) -> dict[int, list[int]]:
    """Return the threads of the processes and their descendants by PID. A script sends through commands."""
    threads = dict[int, list[int]]()
    pending = set(pids)
    while pending:
        pid = pending.pop()
        threads[pid] = []
        with suppress(*procfs.EXITED):
            threads[pid] = procfs.list_threads(pid)
        for thread in threads[pid]:
            with suppress(*procfs.EXITED):
                pending.update(set(procfs.list_children(pid, thread)) - threads.keys())
    return threads


def _has_unmeasurable_socket(pids: Collection[int]) -> bool:
    sockets = list(_list_sockets(pids))
    inodes = {inode for _, inode in sockets}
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
    """Yield the descriptor and the inode of each socket. Raise OSError if the list would be incomplete."""
    for pid in pids:
        with suppress(*procfs.EXITED):
            for number, target in _read_descriptors(pid):
                if target.startswith("socket:["):
                    yield number, int(target.removeprefix("socket:[").removesuffix("]"))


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
