"""Selects the processes of a unit that are examined, because a server may have thousands of equal workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from agent.system.processes import procfs

MAX_ALIKE_PROCESSES = 8


def select_processes(pids: Iterable[int]) -> list[int]:
    """Return the first few processes with each command line and user. This blocks."""
    counts = Counter[tuple[object, ...]]()
    selected = list[int]()
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            kind = procfs.read_command_line(pid), *procfs.read_uids(pid)
            counts[kind] += 1
            if counts[kind] <= MAX_ALIKE_PROCESSES:
                selected.append(pid)
    return selected
