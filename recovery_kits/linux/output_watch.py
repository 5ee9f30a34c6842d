"""Detects whether processes may pass any data on, however little and however briefly.

The I/O counters of proc(5) cannot tell that, because they omit most kinds of output.

Invariants:
- Every system call that is not known to be passive counts as output, even if it fails or has not returned.
- Writable memory that another program can map counts as output.
- A failed query counts as output.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from contextlib import suppress

from agent.system import procfs
from recovery_kits.linux.call_counter import CallCounter
from recovery_kits.linux.passive_calls import list_passive_calls

# The kernel's names for memory that only a process's own descendants can share.
_OWN_MEMORY = ("/dev/zero ", "/[aio] ")


class OutputWatch:
    """The search for possible output of an application. A finding is final."""

    def __init__(self) -> None:
        self.may_send = False
        self._counter = CallCounter()
        self._lock = threading.Lock()  # An inspection continues in its thread after its task is cancelled.

    def inspect(self, pids: Collection[int]) -> None:
        """Search the processes' current state, and their calls since the first inspection. May block."""
        with self._lock:
            try:
                self.may_send = self.may_send or any(map(self._may_send, pids)) or self._counter.has_counted()
            except OSError:
                self.may_send = True
            if self.may_send:
                self._counter.close()

    def close(self) -> None:
        """End the search, after which any output is possible. May block."""
        with self._lock:
            self.may_send = True
            self._counter.close()

    def _may_send(self, pid: int) -> bool:
        """Count the calls of a process from now on, and return whether its current state allows output."""
        try:
            threads = procfs.list_threads(pid)
        except procfs.EXITED:
            return False
        # The counting starts before the running calls are read, so that no call escapes both.
        self._counter.attach(threads)
        # The mappings are read through the newest thread, because a main thread that has exited shows none.
        return any(map(_is_in_active_call, threads)) or any(map(_shares_memory, threads[-1:]))


def _is_in_active_call(thread: int) -> bool:
    """Return whether a thread sleeps in a call that is not passive, such as one long write to a pipe."""
    with suppress(*procfs.EXITED):
        call = procfs.read_system_call(thread)
        return call is not None and call not in list_passive_calls()
    return False


def _shares_memory(thread: int) -> bool:
    """Return whether a thread can write to a mapped file or a shared memory segment."""
    with suppress(*procfs.EXITED):
        for mapping in procfs.read_mappings(thread):
            if mapping.permissions in {"rw-s", "rwxs"} and not mapping.target.startswith(_OWN_MEMORY):
                return True
    return False
