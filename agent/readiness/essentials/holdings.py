"""Finds on the owner the files and sockets that a running unit keeps. The functions block."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from agent.readiness.comparison.usage import is_archive
from agent.readiness.essentials.observations import find_archive, is_scratch, is_segment
from agent.readiness.essentials.processes import find_own_sockets, shares_root
from agent.system.processes import procfs
from agent.system.systemd.start_effects import StartEffects
from agent.system.systemd.unit_properties import Properties, has_own_root
from agent.system.text import is_nameable

PROPERTIES = ("PIDFile", "InactiveExitTimestampMonotonic")


class Holdings(NamedTuple):
    """The files that one unit keeps, and what its start does."""

    kept: list[str]  # The PID file, the listening Unix sockets, and the files that are open for writing.
    archives: list[str]  # The archives of code that are open for reading.
    start: StartEffects
    started_at: float  # The Unix time at which the last start began, or now if there was none.
    read: Sequence[str] = ()  # The files that are open only for reading.
    segments: Sequence[str] = ()  # The segments of commit logs that are open for writing, wherever they lie.


def find_holdings(properties: Properties, pids: Sequence[int]) -> Holdings:
    """Return the holdings of a unit with the processes `pids`."""
    members = [] if has_own_root(properties) else list(filter(shares_root, pids))
    opened = {entry for pid in members for entry in _list_open_files(pid)}
    kept = {path for path, is_writable in opened if is_writable}
    if members:
        named = (properties["PIDFile"], *_list_sockets(members))
        kept.update(os.path.realpath(path) for path in named if path.startswith("/"))
    archives = {
        find_archive(Path(path)) or path for path, _ in opened if is_archive(path) and path not in kept
    }
    began_us = int(properties["InactiveExitTimestampMonotonic"] or 0)
    started_at = time.time() - (time.monotonic() - began_us / 1e6 if began_us else 0)
    read = _select({path for path, _ in opened} - kept)
    segments = sorted(filter(is_segment, kept))
    start = StartEffects.of_unit(properties)
    return Holdings(_select(kept), _select(archives), start, started_at, read, segments)


def _select(paths: set[str]) -> list[str]:
    return sorted(path for path in paths if is_nameable(path) and not is_scratch(path))


def _list_open_files(pid: int) -> Iterator[tuple[str, bool]]:
    """Yield the paths that a process has open, each with whether the process may write to it."""
    with suppress(OSError):  # The process has exited.
        for number, path in procfs.read_descriptors(pid):
            is_skipped = path.endswith(procfs.DELETED) or (is_scratch(path) and not is_segment(path))
            if path.startswith("/") and not is_skipped:
                with suppress(OSError, KeyError):  # The file has been closed.
                    flags = int(procfs.read_fields(pid, f"fdinfo/{number}")["flags"], 8)
                    yield path, flags & os.O_ACCMODE != os.O_RDONLY


def _list_sockets(pids: Sequence[int]) -> list[str]:
    # systemd creates the directory of a socket unit's socket.
    inodes = find_own_sockets(pids)
    with suppress(OSError):  # The process has exited.
        return [address for inode, address in procfs.read_unix_listeners(pids[0]) if inode in inodes]
    return []
