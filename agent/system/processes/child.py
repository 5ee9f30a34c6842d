"""A child process that the agent starts and awaits, such as a recovery kit's command or a fence agent.

Invariants:
- The event loop does not block on the process's exit. `spawner.py` starts the process.
- The PID cannot be reused before the process is reaped, so a signal reaches only this process and its group.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass

from agent.system.processes.programs import PATH

ENVIRONMENT = {"PATH": PATH, "LANG": "C.UTF-8"}


@dataclass
class Process:
    """The handles of a child process that has just been spawned."""

    pid: int
    pidfd: int
    on_close: Callable[[], None] | None = None

    def close(self) -> None:
        """Release the handles after the process has exited or been killed."""
        os.close(self.pidfd)
        if self.on_close is not None:
            self.on_close()


class Child:
    """A started child process in its own session and process group, whose IDs equal its PID."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._code: int | None = None
        self.pid = process.pid
        loop = asyncio.get_running_loop()
        self.exited: asyncio.Future[None] = loop.create_future()
        loop.add_reader(process.pidfd, self._on_exit, loop)

    def reap(self) -> int:
        """Reap the exited process and return its exit code, which is negative if a signal killed it."""
        if self._code is None:
            try:
                self._code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
            except ChildProcessError:  # SIGCHLD is ignored. `subprocess` also reports 0 in this case.
                self._code = 0
        return self._code

    async def discard(self) -> None:
        """Kill the process group, and reap the process in the background."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.abandon()

    def abandon(self) -> None:
        """Stop waiting for the process, and reap it in the background whenever it exits."""
        self.exited.add_done_callback(lambda _: self.reap())

    def _on_exit(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.remove_reader(self._process.pidfd)
        self._process.close()
        self.exited.set_result(None)


async def run_shielded(cleanup: Coroutine[None, None, None]) -> None:
    """Run `cleanup` to completion even if the caller is cancelled, and then re-raise any cancellation.

    `cleanup`, such as killing a process, must finish in a bounded time.
    """
    task, cancelled = asyncio.ensure_future(cleanup), None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    task.result()
    if cancelled is not None:
        raise cancelled
