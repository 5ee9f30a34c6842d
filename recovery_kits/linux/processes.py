"""Finds a kit's processes by name and command line, and terminates them reliably.

All functions block, so call them in a worker thread. They take milliseconds, except that `kill_all` can block
until its timeout.

Invariants:
- Processes are identified from the current contents of /proc, never from a PID file, so a reused PID is not
  mistaken for the original process.
- Only processes of the expected users match, because any user can choose any process name and arguments.
- The command line is read only for processes with a matching name. Reading it takes the process's memory
  lock, which a process that is stuck in disk I/O may hold.
- Only a verified process is signalled: a pidfd is opened first, and the process's identity is checked
  afterwards.
- A process counts as terminated only when all of its threads have exited, so that its sockets are closed.
"""

import os
import select
import signal
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from agent.system import syscalls
from agent.system.processes import procfs

PYTHON_FLAGS = ("-I", "-S")  # Python flags for a kit's helper programs: isolated mode, and no site packages.


@dataclass(frozen=True)
class Process:
    """A snapshot of a running process."""

    pid: int
    argv: tuple[str, ...]  # the current command line, which a server may overwrite with its status
    since: int = 0  # the start time in clock ticks, which distinguishes processes with the same PID


ProcessFilter = Callable[[Process], bool]


def running(name: str, matches: ProcessFilter, users: Collection[int] = ()) -> list[Process]:
    """Return the processes that are named `name`, satisfy `matches`, and belong to the current user or to
    `users`.

    `name` is compared with /proc/PID/comm, which has at most 15 characters.
    """
    return [process for _, process in running_as((name,), matches, users)]


def running_as(
    names: Collection[str], matches: ProcessFilter, users: Collection[int] = ()
) -> list[tuple[str, Process]]:
    """Return (name, process) for each process that has one of `names`, scanning /proc only once.

    A process must also satisfy `matches`, and belong to the current user or to `users`.
    """
    allowed_uids = {os.getuid(), *users}
    return [
        (name, process)
        for pid in procfs.list_pids()
        if (name := _name(pid)) in names
        and (process := _read_process(pid, name)) is not None
        and matches(process)
        and user_of(pid) in allowed_uids
    ]


def user_of(process: procfs.ProcessId) -> int | None:
    """Return the real UID of the process with the given PID or /proc directory, or None if it has exited."""
    try:
        return procfs.read_uids(process)[0]
    except OSError:
        return None


def has_signal_handler(pid: int, number: signal.Signals) -> bool:
    """Return whether the process `pid` has a handler for a signal. Raise OSError if it has exited."""
    handled = int(procfs.read_fields(pid, "status")["SigCgt"], 16)
    return bool(handled >> (number - 1) & 1)


def kill_all(name: str, matches: ProcessFilter, timeout_s: float, users: Collection[int] = ()) -> None:
    """Send SIGKILL to every process that `running` finds for these arguments, and wait until all have exited.

    Raise TimeoutError if a process still exists after `timeout_s`, and PermissionError if one cannot be
    signalled because it belongs to another user. Both are subclasses of OSError.
    """
    deadline = time.monotonic() + timeout_s
    # Scan again, because a new process may have started meanwhile.
    while found := running(name, matches, users):
        for process in found:
            _kill(process, name, deadline)


def send_signal(process: Process, name: str, number: signal.Signals) -> None:
    """Send a signal to a process that `running` returned, unless it has exited. May raise PermissionError."""
    with _open_pidfd(process, name) as pidfd:
        if pidfd is not None:
            _send(pidfd, number)


@contextmanager
def _open_pidfd(process: Process, name: str) -> Iterator[int | None]:
    """Yield a pidfd for `process`, or None if the process has exited or its PID has been reused."""
    try:
        pidfd = syscalls.pidfd_open(process.pid)
    except ProcessLookupError:
        yield None
        return
    try:
        current = _read_process(process.pid, name)
        yield None if current is None or current.since != process.since else pidfd
    finally:
        os.close(pidfd)


def _send(pidfd: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        syscalls.pidfd_send_signal(pidfd, number)


def _kill(process: Process, name: str, deadline: float) -> None:
    with _open_pidfd(process, name) as pidfd:
        if pidfd is None:
            return
        _send(pidfd, signal.SIGKILL)
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        if not poll.poll(max(deadline - time.monotonic(), 0.0) * 1_000):
            raise TimeoutError(f"process {process.pid} still exists after SIGKILL")


def _name(pid: int) -> str:
    """Return the name of a process from /proc/PID/comm, or "" if the process has exited."""
    try:
        return procfs.read_name(pid)
    except OSError:
        return ""


def _read_process(pid: int, name: str) -> Process | None:
    """Return a snapshot of the process `pid`, or None if it is not named `name` or has exited."""
    if _name(pid) != name:
        return None
    try:
        return Process(pid, procfs.read_command_line(pid), procfs.read_stat(pid).start_ticks)
    except OSError:
        return None
