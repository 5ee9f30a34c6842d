"""Runs an external command, such as a fence agent or a notification script, with a timeout.

The command receives its input, which may contain secrets, on stdin. Its output is captured.

Invariants:
- A call ends within `timeout_s` plus a few seconds, regardless of what the command does. A process that
  cannot be killed (because it is waiting for a disk) is abandoned, and is reaped whenever it exits.
- The input is passed in an anonymous in-memory file. It never appears in a filesystem, on the command line or
  in the environment.
- The size of the captured output is bounded.
- A program on a hung filesystem occupies no spawning thread, because nice(1) executes it.
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from agent.system import syscalls
from agent.system.processes.child import ENVIRONMENT, Child, run_shielded
from agent.system.processes.spawner import Lane, spawn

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


async def run(
    argv: Sequence[str], stdin: str, timeout_s: float, *, lane: Lane = Lane.COMMANDS
) -> CommandResult:
    """Run `argv` without a shell, in its own session, and return its exit code and output.

    The command is killed after `timeout_s`. Raise OSError if it cannot be started.
    """
    command = _Command(argv)
    child = None
    timeout = asyncio.timeout(timeout_s)
    try:
        async with timeout:
            child = await command.start(stdin, lane)
            await asyncio.wait([child.exited])
    except TimeoutError:
        if not timeout.expired():
            raise
    finally:  # Kill the command if it timed out or if the caller was cancelled.
        try:
            code = child.reap() if child is not None and child.exited.done() else None
            output = command.output()
            if child is not None and code is None:
                await run_shielded(command.kill(child))
        finally:
            command.close()
    return CommandResult(code, output)


class _Command:
    """An external command and the pipe that captures its output."""

    def __init__(self, argv: Sequence[str]) -> None:
        self._argv = argv
        self._loop = asyncio.get_running_loop()
        self._output = b""
        self._reader, self._writer = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self._reader, False)
        self._loop.add_reader(self._reader, self._read)

    async def start(self, stdin: str, lane: Lane) -> Child:
        """Spawn the command with the input `stdin`. Call this exactly once."""
        with ExitStack() as inherited:
            inherited.callback(os.close, self._writer)
            input_file = syscalls.memfd_create("stdin")
            inherited.callback(os.close, input_file)
            os.pwrite(input_file, stdin.encode(), 0)
            argv = (*_LAUNCHER, *self._argv)
            environment = {**ENVIRONMENT, "HOME": "/root"}
            files = (input_file, self._writer, self._writer)
            return await spawn(lane, lambda execute: execute(argv, environment, files), self.kill)

    async def kill(self, child: Child) -> None:
        """Kill the command's process group, and abandon the process if it does not exit in time.

        The process has not been reaped yet, so its group ID cannot have been reused.
        """
        await child.discard()
        await asyncio.wait([child.exited], timeout=KILL_TIMEOUT_S)
        if not child.exited.done():
            _log.warning("%s: cannot kill process %d, so it is left running", self._argv[0], child.pid)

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
