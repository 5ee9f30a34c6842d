"""A program whose execution blocks in the kernel, as on a stalled disk."""

import fcntl
import os
import signal


class StalledProgram:
    """A script that executes its arguments. A write lease blocks execve(2) until `release`, or for 45 s."""

    def __init__(self, directory):
        script = directory / "stalled"
        script.write_text('#!/bin/sh\nexec "$@"\n')
        script.chmod(0o755)
        self.path = str(script)

    def __enter__(self):
        self._file = os.open(self.path, os.O_RDONLY)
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
        fcntl.fcntl(self._file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
