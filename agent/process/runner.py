"""Runs the commands of recovery kits as subprocesses.

Invariants:
- Each command has its own session and process group. If the caller is cancelled, the group and any
  descendants that have left it receive SIGTERM, and SIGKILL after `grace_ms`. The cancellation completes when
  they have exited, or after a further `abandon_ms`.
- A process in uninterruptible sleep cannot be killed, so it is abandoned with a warning and reaped when it
  exits. Until then, the same command is not started again.
- A command that exits normally may leave a daemon running, which may keep the output files open (see
  output.py).
- Processes that a command leaves running are moved out of the agent's cgroup (see app_cgroup.py).
- At most `MAX_CONCURRENT_COMMANDS` commands run at a time and the others wait, so that a `remove` cannot fail
  for lack of file descriptors.
- Nothing blocks the event loop, not even spawning a command (see launcher.py).
"""

import asyncio
import errno
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path

import psutil

from agent.process.app_cgroup import AppCgroupMover
from agent.process.launcher import EXEC_FAILURE_PREFIX, Launcher
from agent.process.output import Log, Output
from agent.process.spool import Spool
from agent.system.processes import procfs
from agent.system.processes.child import ENVIRONMENT, Child, run_shielded
from agent.system.threads import ThreadPool
from recovery_kits.contract import CommandFailed
from recovery_kits.sdk.output import COMPLETE_UP_TO
from recovery_kits.sdk.results import last_lines

MAX_CONCURRENT_COMMANDS = 256  # Each command uses three of the 1,024 descriptors that a service has.
_POLL_INTERVAL_S = 0.1  # the interval at which a running command's output is read
_KILL_POLL_INTERVAL_S = 0.01

# A caller that sets this variable receives, for each process that its commands abandon, a function that
# returns whether the process is still alive.
ABANDONED: ContextVar[list[Callable[[], bool]]] = ContextVar("abandoned")

_log = logging.getLogger(__name__)


class Runner:
    """The agent's command runner, which implements `recovery_kits.contract.Run`.

    `directory` holds the files that capture command output (see spool.py). `grace_ms` is the time between
    SIGTERM and SIGKILL. `abandon_ms` is the time after SIGKILL until a surviving process is abandoned.
    """

    def __init__(
        self,
        directory: Path,
        *,
        grace_ms: int = 500,
        abandon_ms: int = 2_000,
        cgroup_mover: AppCgroupMover | None = None,
    ) -> None:
        self._spool, self._cgroup_mover = Spool(directory), cgroup_mover
        self._launcher = Launcher(has_groups=cgroup_mover is not None)
        self._grace_s, self._abandon_s = grace_ms / 1000, abandon_ms / 1000
        self._environment = {**ENVIRONMENT, "HOME": os.environ.get("HOME", "/")}
        # A dedicated thread, because the default executor may be full of slow calls.
        self._scanner = ThreadPool(1, "processes")
        self._abandoned: dict[tuple[str, ...], Child] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_COMMANDS)

    async def __call__(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        log: Log | None = None,
        group: Path | None = None,
        label: int | None = None,
    ) -> str:
        """Run `argv` to completion and return at most the last 1 MiB of its stdout.

        A caller that parses the result must use `read_output`, which gets all of it or an error.
        `group` is the directory of the cgroup to run the command in, which is created if necessary (see
        resource_cgroup.py). The command's processes inherit `label` (see labels.py).
        `recovery_kits.contract.Run` describes the other arguments and the errors.
        """
        async with self._slots:
            return await self._run(
                argv, {**self._environment, **(env or {})}, log=log, group=group, label=label
            )

    async def _run(
        self,
        argv: tuple[str, ...],
        env: Mapping[str, str],
        *,
        log: Log | None,
        group: Path | None,
        label: int | None,
    ) -> str:
        self._spool.tidy_if_due()
        if (child := self._abandoned.get(argv)) is not None:
            if not child.exited.done():
                raise CommandFailed(
                    argv, -signal.SIGKILL, f"an earlier run of this command (pid {child.pid}) is still hung"
                )
            del self._abandoned[argv]
        output = Output(self._spool, argv[0].rpartition("/")[2], log, COMPLETE_UP_TO.get())
        try:
            kill = partial(self._kill, argv=argv)
            try:
                child = await self._launcher.start(argv, env, output, group=group, label=label, kill=kill)
                code = await self._wait_for_exit(child, argv, output)
            except BaseException as error:
                output.flush()
                # Attach the last output to the exception, because it may explain why the command hung.
                if lines := last_lines(output.tail()):
                    error.add_note(f"last output of {Path(argv[0]).name}: {lines}")
                raise
            output.flush()
            if code != 0:
                raise _failure(argv, code, output)
            return output.out.text()
        finally:
            output.close()
            if self._cgroup_mover is not None:
                self._cgroup_mover.sweep_soon()

    async def _wait_for_exit(self, child: Child, argv: tuple[str, ...], output: Output) -> int:
        """Log a command's output until it exits, and return its exit status, which is negative for a signal.

        If the wait is cancelled or fails, kill the command.
        """
        try:
            while not child.exited.done():
                await asyncio.wait([child.exited], timeout=_POLL_INTERVAL_S)
                if not child.exited.done():  # After the exit, the caller reads the remaining output.
                    output.poll()
        except BaseException:  # Usually a cancellation.
            await run_shielded(self._kill(child, argv))
            raise
        return child.reap()

    async def _kill(self, child: Child, argv: tuple[str, ...]) -> None:
        """Terminate a command and its descendants, and abandon any process that survives SIGKILL."""
        processes = await self._process_tree(child)
        _signal(child, processes, signal.SIGTERM)
        await _wait_until_exited(processes, self._grace_s)
        processes |= await self._process_tree(child)  # Include processes that were forked meanwhile.
        _signal(child, processes, signal.SIGKILL)
        if await _wait_until_exited(processes, self._abandon_s):
            await child.exited
            child.reap()
            return
        stuck = ", ".join(f"{process.pid}" for process in processes if _is_alive(process))
        _log.warning("%s: cannot kill process %s; abandoning it", argv[0], stuck)
        ABANDONED.get([]).extend(partial(_is_alive, process) for process in processes)
        child.abandon()
        if not child.exited.done():
            self._abandoned[argv] = child

    async def _process_tree(self, child: Child) -> set[psutil.Process]:
        return await asyncio.get_running_loop().run_in_executor(self._scanner, _find_process_tree, child.pid)


def _failure(argv: tuple[str, ...], code: int, output: Output) -> Exception:
    """Return the exception for a non-zero exit status. setpriv exits with 127 if the program does not
    exist.
    """
    tail = output.tail()
    if code == 127 and tail.startswith(EXEC_FAILURE_PREFIX):
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), argv[0])
    return CommandFailed(argv, code, tail.removeprefix(EXEC_FAILURE_PREFIX) if code == 126 else tail)


def _find_process_tree(leader: int) -> set[psutil.Process]:
    """Return the members of the process group `leader` and their descendants, including those in other
    groups.
    """
    members = list[int]()
    for pid in procfs.list_pids():
        with suppress(ProcessLookupError):
            if os.getpgid(pid) == leader:
                members.append(pid)
    processes = set[psutil.Process]()
    for pid, stat in procfs.read_trees(members).items():
        with suppress(*procfs.EXITED, psutil.NoSuchProcess):
            process = psutil.Process(pid)
            if procfs.read_stat(pid).start_ticks == stat.start_ticks:  # Otherwise, the PID has been reused.
                processes.add(process)
    return processes


def _signal(child: Child, processes: set[psutil.Process], number: signal.Signals) -> None:
    """Signal the child's process group, and then each of `processes` outside that group. None is signalled
    twice.
    """
    with suppress(ProcessLookupError, PermissionError):  # The caller detects processes that survive.
        os.killpg(child.pid, number)
    for process in processes:
        with suppress(ProcessLookupError, psutil.NoSuchProcess, psutil.AccessDenied):
            if os.getpgid(process.pid) != child.pid:
                process.send_signal(number)


async def _wait_until_exited(processes: set[psutil.Process], timeout_s: float) -> bool:
    """Wait up to `timeout_s` for all `processes` to exit, and return whether they did."""
    deadline = time.monotonic() + timeout_s
    while any(map(_is_alive, processes)):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_KILL_POLL_INTERVAL_S)
    return True


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False
