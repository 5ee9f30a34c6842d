"""Daemonize a program once it is ready, and let scripts detect when it has exited.

The program holds a lock on a file that contains its PID. flock(1) on that file succeeds only after the
program has exited, even if the PID has been reused.
"""

from __future__ import annotations

import fcntl
import os
import signal


def detach(lock: str) -> None:
    """Fork into a new session and exit the parent. The child holds `lock` and runs until SIGTERM.

    Raise BlockingIOError if the program is already running.
    """
    descriptor = os.open(lock, os.O_CREAT | os.O_RDWR, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    if child := os.fork():
        os.ftruncate(descriptor, 0)
        os.write(descriptor, b"%d\n" % child)
        os._exit(0)
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    devnull = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(devnull, stream)
