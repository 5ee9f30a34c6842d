"""Removal of the demo's processes and files, which works even if the demo is killed.

Invariants:
- Only direct children are signalled. Their PIDs cannot be reused before they are reaped.
- The demo and each host hold a shared lock on the directory, and the last one to exit removes it.
"""

import ctypes
import fcntl
import os
import shutil
import signal
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

_PR_SET_CHILD_SUBREAPER = 36  # From linux/prctl.h.
_KILL_TIMEOUT_S = 30.0
_INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def adopt_orphans() -> None:
    """Make this process the parent of all descendants that daemonize, so that it can find and kill them."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "PR_SET_CHILD_SUBREAPER")


def kill_descendants() -> None:
    """Kill and reap all descendants of a process that has called `adopt_orphans`."""
    deadline = time.monotonic() + _KILL_TIMEOUT_S
    with suppress(ChildProcessError):  # No child is left.
        while time.monotonic() < deadline:
            for child in psutil.Process().children():
                os.kill(child.pid, signal.SIGKILL)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            time.sleep(0.005)


def lock_directory(directory: Path) -> int:
    """Return a file descriptor that keeps the directory from being removed by `release_directory`."""
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    fcntl.flock(lock, fcntl.LOCK_SH)
    return lock


def release_directory(directory: Path, lock: int) -> None:
    """Release a lock from `lock_directory`, and remove the directory if no other process holds one."""
    fcntl.flock(lock, fcntl.LOCK_UN)
    with suppress(BlockingIOError, FileNotFoundError):  # Another process will remove it, or has done so.
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(directory)
    os.close(lock)


def interrupt_once(stack: ExitStack) -> None:
    """Raise KeyboardInterrupt for the first signal only, so that a second one cannot abort the cleanup."""

    def interrupt(*_: object) -> None:
        ignore_interrupts()
        raise KeyboardInterrupt

    for number in _INTERRUPTS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # Respect nohup.
            stack.callback(signal.signal, number, signal.signal(number, interrupt))


def ignore_interrupts() -> None:
    """Keep further signals from aborting the cleanup."""
    for number in _INTERRUPTS:
        signal.signal(number, lambda *_: None)
