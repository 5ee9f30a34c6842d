"""A process that the agent starts and waits for: a kit's command, a fencing command.

Keeps: the event loop waits neither for its start, if what is executed is in the page cache, nor for its end;
nobody else can get its pid before it is reaped, so that a signal meets it and its group alone.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Coroutine, Mapping, Sequence

from agent.system.programs import PATH

ENVIRONMENT = {"PATH": PATH, "LANG": "C.UTF-8"}


class Child:
    """A started program, in a session and a process group of its own, which have its pid as their number."""

    def __init__(
        self, argv: Sequence[str], env: Mapping[str, str], *, stdin: int, stdout: int, stderr: int
    ) -> None:
        self._process = subprocess.Popen(
            argv, stdin=stdin, stdout=stdout, stderr=stderr, env=env, cwd="/", start_new_session=True
        )
        self.pid = self._process.pid
        loop = asyncio.get_running_loop()
        self.exited: asyncio.Future[None] = loop.create_future()
        self._pidfd = os.pidfd_open(self.pid)
        loop.add_reader(self._pidfd, self._has_exited, loop)

    def reap(self) -> int:
        """Its exit code, negative for a signal, once it has exited."""
        return self._process.wait()

    def leave_behind(self) -> None:
        """Wait for it no more, and reap it whenever it ends."""
        self.exited.add_done_callback(lambda _: self.reap())

    def _has_exited(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        self.exited.set_result(None)


async def to_its_end(ending: Coroutine[None, None, None]) -> None:
    """Do what ends a process, which takes a bounded time, also when cancelled meanwhile, however often."""
    task, cancelled = asyncio.ensure_future(ending), None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    task.result()
    if cancelled is not None:
        raise cancelled
