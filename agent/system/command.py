"""Runs an external command, such as a fence agent or a notification script, with a timeout.

The command receives its input, which may contain secrets, on stdin. Its output is captured.

Invariants:
- A call ends within `timeout_s` plus `KILL_TIMEOUT_S`, regardless of what the command does. A process that
  cannot be killed (because it is waiting for a disk) is abandoned, and is reaped whenever it exits.
- The input is passed in an anonymous in-memory file. It never appears in a filesystem, on the command line or
  in the environment.
- The size of the captured output is bounded.
- The event loop never waits for the disk that holds the program. This module executes nice(1), which is in
  the page cache, and nice executes the program.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from agent.system import syscalls
from agent.system.child import ENVIRONMENT, Child, run_shielded

MAX_OUTPUT_BYTES = 65_536  # Only the last this many bytes of stdout and stderr combined are kept.
KILL_TIMEOUT_S = 2.0
_LAUNCHER = ("nice", "-n", "0", "--")

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CommandResult:
    """The exit code and captured output of an external command."""

    code: int | None  # Negative if a signal killed the command, and None if it timed out.
    output: str  # The end of the command's output, at most `MAX_OUTPUT_BYTES`.

    @property
    def missing(self) -> bool:
        """Return whether the command failed because the program does not exist."""
        return self.code == 127 and self.output.startswith(f"{_LAUNCHER[0]}: ")


async def run(argv: Sequence[str], stdin: str, timeout_s: float) -> CommandResult:
    """Run `argv` without a shell, in its own session, and return its exit code and output.

    The command is killed after `timeout_s`. Raise OSError if it cannot be started.
    """
    command = _Command(argv, stdin)
    try:
        await asyncio.wait([command.child.exited], timeout=timeout_s)
        return CommandResult(command.code, command.output())
    finally:  # Kill the command if it timed out or if the caller was cancelled.
        try:
            if command.code is None:
                await run_shielded(command.kill(argv[0]))
        finally:
            command.close()


class _Command:
    """A started external command and the pipe that captures its output."""

    def __init__(self, argv: Sequence[str], stdin: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._output = b""
        self._reader, writer = os.pipe2(os.O_CLOEXEC)
        input_file = syscalls.memfd_create("stdin")
        try:
            os.pwrite(input_file, stdin.encode(), 0)
            environment = {**ENVIRONMENT, "HOME": "/root"}
            self.child = Child(
                (*_LAUNCHER, *argv), environment, stdin=input_file, stdout=writer, stderr=writer
            )
        except OSError:
            os.close(self._reader)
            raise
        finally:
            os.close(input_file)
            os.close(writer)
        os.set_blocking(self._reader, False)
        self._loop.add_reader(self._reader, self._read)

    @property
    def code(self) -> int | None:
        """Return the exit code, or None if the command is still running."""
        return self.child.reap() if self.child.exited.done() else None

    async def kill(self, name: str) -> None:
        """Kill the command's process group, and abandon the process if it does not exit in time.

        The process has not been reaped yet, so its group ID cannot have been reused.
        """
        with suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        await asyncio.wait([self.child.exited], timeout=KILL_TIMEOUT_S)
        if self.code is None:
            _log.warning("%s: cannot kill process %d, so it is left running", name, self.child.pid)
            self.child.abandon()

    def output(self) -> str:
        """Return the output so far. If it was truncated, omit the incomplete first line."""
        self._read()
        truncated = len(self._output) > MAX_OUTPUT_BYTES
        tail = self._output[-MAX_OUTPUT_BYTES:].partition(b"\n")[2] if truncated else self._output
        return tail.decode(errors="replace")

    def close(self) -> None:
        """Close the output pipe. A daemon that the command left behind gets SIGPIPE if it writes to the
        pipe.
        """
        self._loop.remove_reader(self._reader)
        os.close(self._reader)

    def _read(self) -> None:
        """Read the output that is available, up to the capacity of a pipe, without blocking."""
        with suppress(BlockingIOError):
            printed = os.read(self._reader, MAX_OUTPUT_BYTES)
            # The extra byte shows that the output was truncated.
            self._output = (self._output + printed)[-MAX_OUTPUT_BYTES - 1 :]
            if not printed:  # All writers have closed the pipe.
                self._loop.remove_reader(self._reader)
