"""A child process that the agent starts and awaits, such as a recovery kit's command or a fence agent.

Invariants:
- The event loop does not block on the process's exit. It does not block on the start either, provided that
  the executable is in the page cache.
- The PID cannot be reused before the process is reaped, so a signal reaches only this process and its group.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Coroutine, Mapping, Sequence

from agent.system import syscalls
from agent.system.programs import PATH

ENVIRONMENT = {"PATH": PATH, "LANG": "C.UTF-8"}


class Child:
    """A started child process in its own session and process group, whose IDs equal its PID."""

    def __init__(
        self, argv: Sequence[str], env: Mapping[str, str], *, stdin: int, stdout: int, stderr: int
    ) -> None:
        self._process = subprocess.Popen(
            argv, stdin=stdin, stdout=stdout, stderr=stderr, env=env, cwd="/", start_new_session=True
        )
        self.pid = self._process.pid
        loop = asyncio.get_running_loop()
        self.exited: asyncio.Future[None] = loop.create_future()
        self._pidfd = syscalls.pidfd_open(self.pid)
        loop.add_reader(self._pidfd, self._on_exit, loop)

    def reap(self) -> int:
        """Reap the exited process and return its exit code, which is negative if a signal killed it."""
        return self._process.wait()

    def abandon(self) -> None:
        """Stop waiting for the process, and reap it in the background whenever it exits."""
        self.exited.add_done_callback(lambda _: self.reap())

    def _on_exit(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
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
