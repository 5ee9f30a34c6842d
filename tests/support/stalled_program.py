"""A program whose execution blocks in the kernel, as on a stalled disk."""

import fcntl
import os
import signal
import time


class StalledProgram:
    """A script that executes its arguments. A write lease blocks execve(2) until `release`, or for 45 s."""

    def __init__(self, directory):
        script = directory / "stalled"
        script.write_text('#!/bin/sh\nexec "$@"\n')
        script.chmod(0o755)
        self.path = str(script)

    def __enter__(self):
        self._file = os.open(self.path, os.O_RDONLY)
        self._expires_s = time.monotonic() + 45
        fcntl.fcntl(self._file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(self._file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        return self

    def __exit__(self, *_):
        os.close(self._file)

    def is_awaited(self):
        """Return whether a process has tried to execute the program."""
        return fcntl.fcntl(self._file, fcntl.F_GETLEASE) != fcntl.F_WRLCK

    def release(self):
        """Let the executions proceed."""
        assert time.monotonic() < self._expires_s, "the test was blocked until the kernel broke the lease"
        fcntl.fcntl(self._file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
