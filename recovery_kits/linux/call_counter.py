"""Lets the kernel count the system calls of threads, except for the passive calls.

Each thread gets a performance counter for the tracepoint at the end of its system calls. A new thread or
process needs no counter of its own to be noticed, because the call that creates it is counted.
Source: `struct perf_event_attr` in include/uapi/linux/perf_event.h.

Invariants:
- A counter only observes. It never stops or signals a thread, and it ends with the agent.
- The counters never occupy the upper half of the descriptors that the agent may open.
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import struct
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from agent.system import syscalls
from recovery_kits.linux.passive_calls import list_passive_calls

_TRACEFS = Path("/sys/kernel/tracing")
_TRACEPOINT_ID = "events/raw_syscalls/sys_exit/id"
_ATTRIBUTES = struct.Struct("=IIQ24xQ16x")  # type, size, tracepoint and flags
_COUNT = struct.Struct("=Q")
_TYPE_TRACEPOINT = 2
_DISABLED = 1
_IOC_ENABLE = 0x2400
_IOC_SET_FILTER = 0x4008_2406


class CallCounter:
    """The counters of a group of threads. All methods perform blocking I/O."""

    def __init__(self) -> None:
        self._counters = dict[int, int]()  # The descriptor for each thread ID.

    def attach(self, threads: Iterable[int]) -> None:
        """Start counting for each new thread. Raise OSError if that is impossible for a running thread."""
        for thread in set(threads) - self._counters.keys():
            with suppress(ProcessLookupError):
                self._counters[thread] = _open_counter(thread)

    def has_counted(self) -> bool:
        """Return whether a thread has completed a call that is not passive since it was attached."""
        return any(_COUNT.unpack(os.read(counter, _COUNT.size))[0] for counter in self._counters.values())

    def close(self) -> None:
        """Stop counting, and release all descriptors."""
        while self._counters:
            os.close(self._counters.popitem()[1])


def _open_counter(thread: int) -> int:
    """Return the descriptor of a running counter for the calls of a thread."""
    # The return from a signal handler has a negative number.
    condition = " && ".join(["id >= 0", *(f"id != {call}" for call in list_passive_calls())])
    attributes = _ATTRIBUTES.pack(_TYPE_TRACEPOINT, _ATTRIBUTES.size, _find_tracepoint(), _DISABLED)
    counter = syscalls.perf_event_open(attributes, thread)
    try:
        if counter >= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2:
            raise OSError(errno.EMFILE, "the application has too many threads to observe")
        fcntl.ioctl(counter, _IOC_SET_FILTER, f"{condition}\0".encode())
        fcntl.ioctl(counter, _IOC_ENABLE)
    except OSError:
        os.close(counter)
        raise
    return counter


@cache
def _find_tracepoint() -> int:
    """Return the ID of the tracepoint, even on a host that has not mounted tracefs."""
    with suppress(FileNotFoundError):
        return int((_TRACEFS / _TRACEPOINT_ID).read_text())
    root = syscalls.mount_detached("tracefs")
    try:
        with os.fdopen(os.open(_TRACEPOINT_ID, os.O_RDONLY, dir_fd=root), "rb") as file:
            return int(file.read())
    finally:
        os.close(root)
