"""Runs a kit's commands.

Invariants:
- a command gets a session and process group of its own; when the caller is cancelled the group, and the
  descendants that left it, get SIGTERM, `grace_ms` to end, then SIGKILL; the caller goes on when they
  are gone, or after `abandon_ms` more;
- a process that sits in an uninterruptible sleep can't be killed: it is left behind, said so, reaped
  whenever it ends, and the same command isn't started again until then;
- a command that ends by itself may leave a daemon behind (output.py: it may even keep the output);
- what it leaves behind isn't in the agent's control group (app_cgroup.py);
- at most MOST_AT_ONCE run, and others wait: a remove mustn't fail for lack of descriptors;
- nothing blocks the event loop, nor does its start (launcher.py).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import signal
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil

from agent.process.app_cgroup import Apart
from agent.process.launcher import CANT_EXECUTE, Launcher
from agent.process.output import Log, Output
from agent.process.spool import Spool
from agent.system.child import ENVIRONMENT, Child, to_its_end
from recovery_kits.contract import CommandFailed

MOST_AT_ONCE = 256  # each takes three descriptors, of the 1,024 that a service has
_POLL_S = 0.1  # how often a running command's output is looked at
_KILL_POLL_S = 0.01
_LAST_LINES = 3  # of a command that is ended

_journal = logging.getLogger(__name__)


class Runner:
    """The `Run` of the kit contract.

    `directory` holds what commands print, in files (spool.py). `grace_ms` is the time
    between SIGTERM and SIGKILL, `abandon_ms` the time after SIGKILL until a process that doesn't go is
    left behind.
    """

    def __init__(
        self, directory: Path, *, grace_ms: int = 500, abandon_ms: int = 2_000, apart: Apart | None = None
    ) -> None:
        self._spool, self._apart = Spool(directory), apart
        self._launcher = Launcher(has_groups=apart is not None)
        self._grace_s, self._abandon_s = grace_ms / 1000, abandon_ms / 1000
        self._environment = {**ENVIRONMENT, "HOME": os.environ.get("HOME", "/")}
        self._scanner = ThreadPoolExecutor(1, "processes")  # its own: others may be full of slow calls
        self._abandoned: dict[tuple[str, ...], Child] = {}
        self._slots = asyncio.Semaphore(MOST_AT_ONCE)

    async def __call__(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        log: Log | None = None,
        group: Path | None = None,
    ) -> str:
        """Run `argv` to its end; see `recovery_kits.contract.Run`. Returns at most 1 MiB of stdout.

        `group`: the folder of the control group that it runs in, made if need be (resource_cgroup.py).
        """
        async with self._slots:
            return await self._run(argv, {**self._environment, **(env or {})}, log=log, group=group)

    async def _run(
        self, argv: tuple[str, ...], env: Mapping[str, str], *, log: Log | None, group: Path | None
    ) -> str:
        self._spool.tidy_sometimes()
        if (child := self._abandoned.get(argv)) is not None:
            if not child.exited.done():
                raise CommandFailed(argv, -signal.SIGKILL, f"an earlier one, pid {child.pid}, still hangs")
            del self._abandoned[argv]
        output = Output(self._spool, argv[0].rpartition("/")[2], log)
        try:
            child = self._launcher.start(argv, env, output, group=group)
            code = await self._follow(child, argv, output)
            output.end()
            if code != 0:
                raise _failure(argv, code, output)
            return output.out.text()
        finally:
            output.close()
            if self._apart is not None:
                self._apart.sweep_soon()

    async def _follow(self, child: Child, argv: tuple[str, ...], output: Output) -> int:
        """Log what it prints until it ends; the exit code, negative for a signal."""
        try:
            while not child.exited.done():
                await asyncio.wait([child.exited], timeout=_POLL_S)
                if not child.exited.done():  # else its caller reads the rest
                    output.poll()
        except BaseException as error:  # cancelled, mostly
            try:
                await to_its_end(self._kill(child, argv))
            finally:
                output.end()
            if said := _last_lines(output.tail()):
                error.add_note(
                    f"{Path(argv[0]).name} said last: {said}"
                )  # the evidence goes with the process
            raise
        return child.reap()

    async def _kill(self, child: Child, argv: tuple[str, ...]) -> None:
        """End the command and its descendants; abandon what can't be ended."""
        family = await self._family(child)
        _signal(child, family, signal.SIGTERM)
        await _gone(family, self._grace_s)
        family |= await self._family(child)  # those that were born meanwhile
        _signal(child, family, signal.SIGKILL)
        if await _gone(family, self._abandon_s):
            await child.exited
            child.reap()
            return
        stuck = ", ".join(f"{process.pid}" for process in family if _lives(process))
        _journal.warning("%s: process %s can't be killed; left behind", " ".join(argv), stuck)
        child.leave_behind()
        if not child.exited.done():
            self._abandoned[argv] = child

    async def _family(self, child: Child) -> set[psutil.Process]:
        return await asyncio.get_running_loop().run_in_executor(self._scanner, _family_of, child.pid)


def _last_lines(text: str) -> str:
    """The end of what a command printed, on one line."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return "; ".join(lines[-_LAST_LINES:])


def _failure(argv: tuple[str, ...], code: int, output: Output) -> Exception:
    """What a code other than 0 means; the launcher says 127 when there is no such program."""
    tail = output.tail()
    if code == 127 and tail.startswith(CANT_EXECUTE):
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), argv[0])
    return CommandFailed(argv, code, tail.removeprefix(CANT_EXECUTE) if code == 126 else tail)


def _family_of(leader: int) -> set[psutil.Process]:
    """The members of a group, and their descendants wherever those went."""
    family = set()
    for pid in psutil.pids():
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getpgid(pid) == leader:
                member = psutil.Process(pid)
                family |= {member, *member.children(recursive=True)}
    return family


def _signal(child: Child, family: set[psutil.Process], number: signal.Signals) -> None:
    """Signal the whole group at once, then whoever left it. Nobody is signalled twice."""
    with suppress(ProcessLookupError, PermissionError):  # what can't be signalled is seen to live on
        os.killpg(child.pid, number)
    for process in family:
        with suppress(ProcessLookupError, psutil.NoSuchProcess, psutil.AccessDenied):
            if os.getpgid(process.pid) != child.pid:
                process.send_signal(number)


async def _gone(family: set[psutil.Process], within_s: float) -> bool:
    """Whether the whole family ended within that time."""
    until = time.monotonic() + within_s
    while any(map(_lives, family)):
        if time.monotonic() >= until:
            return False
        await asyncio.sleep(_KILL_POLL_S)
    return True


def _lives(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False
