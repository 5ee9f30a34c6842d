"""A kit's own processes on this machine, known by their command lines, and their certain end.

Invariants:
- a process is what /proc says it is now, never what a file remembers: no recycled pid is believed;
- anybody may give a process any name and any words: one of a user who has no part in it is none of ours;
- the command line is asked for of those alone that have the name: for any process's the kernel may have to
  wait for its memory's lock, which one that hangs on a disk may hold;
- only what was looked at is signalled: a pidfd is taken first, the look comes after;
- ended means that no thread of it is left, and so no socket.

All of it blocks, for milliseconds and `end` for its limit: call it in a thread.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
FLAGS = ("-I", "-S")  # of the interpreter, for a program of a kit: nothing of its user's, no packages


@dataclass(frozen=True)
class Process:
    """One process, as it is now."""

    pid: int
    argv: tuple[str, ...]  # as it is now: a server may write there what it does
    since: int = 0  # when it began, in the kernel's ticks: another one of the same pid began later


Fits = Callable[[Process], bool]


def running(name: str, fits: Fits, users: Collection[int] = ()) -> list[Process]:
    """Those of a name (/proc/PID/comm, at most 15 characters) that fit, of this user and of these."""
    return [each for _, each in running_as((name,), fits, users)]


def running_as(names: Collection[str], fits: Fits, users: Collection[int] = ()) -> list[tuple[str, Process]]:
    """The same for several names at the cost of one; each with the name that it has."""
    pids = [int(entry.name) for entry in _PROC.iterdir() if entry.name.isdecimal()]
    ours = {os.getuid(), *users}
    return [
        (name, found)
        for pid in pids
        if (name := _name(pid)) in names
        and (found := _look(pid, name)) is not None
        and fits(found)
        and user_of(_PROC / str(pid)) in ours
    ]


def user_of(process: Path) -> int | None:
    """Who started the process of this folder of /proc; None: it has gone.

    Its program may have another's rights, and the folder's owner is root where it may not be dumped.
    """
    try:
        lines = (process / "status").read_text(errors="replace").splitlines()
    except OSError:
        return None
    return next(int(line.split()[1]) for line in lines if line.startswith("Uid:"))


def end(name: str, fits: Fits, limit_s: float, users: Collection[int] = ()) -> None:
    """Kill all that `running` finds, and return when they are gone.

    Raises OSError: TimeoutError when one isn't gone after `limit_s`, PermissionError when it is
    another user's.
    """
    until = time.monotonic() + limit_s
    while found := running(name, fits, users):  # again: one may have been started meanwhile
        for each in found:
            _end(each, name, until)


def send(process: Process, name: str, number: signal.Signals) -> None:
    """Signal one that `running` has found, unless it has ended. Raises PermissionError."""
    with _held(process, name) as pidfd:
        if pidfd is not None:
            _send(pidfd, number)


@contextmanager
def _held(process: Process, name: str) -> Iterator[int | None]:
    """A handle on that very process; None when the pid is somebody else's by now, or nobody's."""
    try:
        pidfd = os.pidfd_open(process.pid)
    except ProcessLookupError:
        yield None
        return
    try:
        now = _look(process.pid, name)
        yield None if now is None or now.since != process.since else pidfd
    finally:
        os.close(pidfd)


def _send(pidfd: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, number)


def _end(process: Process, name: str, until: float) -> None:
    with _held(process, name) as pidfd:
        if pidfd is None:
            return
        _send(pidfd, signal.SIGKILL)
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        if not poll.poll(max(until - time.monotonic(), 0.0) * 1_000):
            raise TimeoutError(f"process {process.pid} was killed, but still exists")


def _name(pid: int) -> str:
    """Empty when it has just ended."""
    try:
        return os.fsdecode((_PROC / str(pid) / "comm").read_bytes().strip())
    except OSError:
        return ""


def _look(pid: int, name: str) -> Process | None:
    """The process, or None when it has another name or has just ended."""
    if _name(pid) != name:
        return None
    folder = _PROC / str(pid)
    try:
        argv = os.fsdecode((folder / "cmdline").read_bytes()).split("\0")[:-1]
        since = int((folder / "stat").read_text().rpartition(")")[2].split()[19])
    except OSError:
        return None
    return Process(pid, tuple(argv), since)
