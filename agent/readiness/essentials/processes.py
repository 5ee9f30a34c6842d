"""Selects the processes of a unit that are examined, because a server may have thousands of equal workers.

The functions block.

Invariant: a process is omitted only if selected ones have its user, its files and its listening sockets.
"""

import errno
import os
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from agent.readiness.essentials.observations import is_scratch, is_segment
from agent.system.processes import procfs
from recovery_kits.linux.sockets import tcp_listeners

SELECTION_TIMEOUT_S = 8.0


def select_processes(pids: Sequence[int], *, with_mappings: bool = True) -> list[int]:
    """Return the oldest process, and each one that uses something that the earlier ones do not.

    Raise TimeoutError if some of the processes remain unread.
    """
    if len(pids) < 2:
        return list(pids)
    deadline = time.monotonic() + SELECTION_TIMEOUT_S
    listening = {f"socket:[{listener.inode}]" for listener in tcp_listeners()}
    listening |= {f"socket:[{inode}]" for inode, _ in procfs.read_unix_listeners("self")}
    seen = set[object]()
    selected = list[int]()
    for pid in sorted(pids, key=_read_start_ticks):
        if time.monotonic() >= deadline:
            raise TimeoutError(
                errno.ETIMEDOUT,
                f"the {len(pids)} processes of a unit could not be read within {SELECTION_TIMEOUT_S:g} s; "
                "check again when the host is less busy, or give the unit fewer workers",
            )
        with suppress(OSError):  # The process has exited.
            uses: set[object] = {tuple(procfs.read_uids(pid)), *_list_descriptors(pid, listening)}
            if with_mappings:
                uses.update(procfs.read_mapped_files(pid))
            # In a container, the same path names another file.
            is_on_host = shares_root(pid)
            if new := {(is_on_host, use) for use in uses} - seen:
                seen |= new
                selected.append(pid)
    return selected


def shares_root(pid: int) -> bool:
    """Return whether a process knows files by the host's names, unlike one in a container."""
    try:
        return Path(f"/proc/{pid}/root").samefile("/")
    except OSError:  # The process has exited.
        return False


def find_own_sockets(pids: Iterable[int]) -> set[str]:
    """Return the inodes of the processes' sockets, except those that systemd holds for a socket unit.

    A web server may open thousands of logs before its first socket, so all descriptors are read.
    """
    inodes = {inode for pid in pids for inode in _list_sockets(pid)}
    return inodes.difference(_list_sockets(1)) if inodes else inodes


def _list_sockets(pid: int) -> Iterator[str]:
    with suppress(OSError):  # The process has exited.
        yield from procfs.read_socket_inodes(pid)


def _read_start_ticks(pid: int) -> int:
    with suppress(OSError):  # The process has exited.
        return procfs.read_stat(pid).start_ticks
    return 0


def _list_descriptors(pid: int, listening: Collection[str]) -> Iterator[object]:
    """Yield a process's listening sockets, and its lasting files, each with its mode of access."""
    for number, target in procfs.read_descriptors(pid):
        if target in listening:
            yield target
        elif target.startswith("/") and _is_lasting(target):
            with suppress(FileNotFoundError):  # The file has been closed.
                yield target, os.lstat(f"{procfs.ROOT}/{pid}/fd/{number}").st_mode


def _is_lasting(path: str) -> bool:
    is_kept = path.startswith("/var/log/") or is_segment(path) or not is_scratch(path)
    return is_kept and not path.endswith(procfs.DELETED)
