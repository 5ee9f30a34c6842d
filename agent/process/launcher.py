"""Spawns the commands of recovery kits without blocking the event loop.

Invariants:
- A program on a hung filesystem occupies no spawning thread. A program that is already in the page cache,
  such as a check that runs every few seconds, is executed directly. Any other program is executed through
  setpriv(1), which costs more than twice the CPU time.
- A command is killed when the agent dies, because it would otherwise keep making changes without the
  knowledge of the next agent.
- An application never inherits the agent's protection from the OOM killer. Any other command loses that
  protection just after it has started, although a child that it has forked by then keeps it.
"""

import ctypes
import fcntl
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.process.labels import clear_label, labelling
from agent.process.output import Output
from agent.system import syscalls
from agent.system.processes.child import Child, Process
from agent.system.processes.programs import find_program
from agent.system.processes.spawner import Execute, Lane, spawn

MAX_DIRECT_COMMANDS = (
    32  # concurrent commands started without setpriv, each of which needs two more descriptors
)
EXEC_FAILURE_PREFIX = "setpriv: failed to execute "  # the prefix of setpriv's error message
_SETPRIV = find_program("setpriv") or "setpriv"  # Resolved once, to avoid a PATH search for each command.
_LAUNCHER = (_SETPRIV, "--pdeathsig", "KILL", "--")
_ENTER_CGROUP = '{ [ -d "$0" ] || mkdir "$0"; echo 0 >"$0/cgroup.procs"; } 2>/dev/null; exec "$@"'
_RESET_OOM_SCORE = (
    "echo 0 >/proc/$$/oom_score_adj; "  # Removes the OOM protection before the application starts.
)
_CHOOM = ("choom", "-n", "0", "--")  # Removes the OOM protection without a shell.

# These openat2(2) flags make the open fail if the path crosses a mount point or resolving it needs disk I/O.
_OPENAT2, _RESOLVE_NO_XDEV, _RESOLVE_CACHED = 437, 0x01, 0x20
_HOW = (ctypes.c_uint64 * 3)(os.O_CLOEXEC | os.O_NONBLOCK, 0, _RESOLVE_NO_XDEV | _RESOLVE_CACHED)
_HOW_BYTES = ctypes.c_size_t(ctypes.sizeof(_HOW))
_HEAD_BYTES = 256  # the number of bytes that the kernel reads to determine the format of an executable

_libc = ctypes.CDLL(None)


class Launcher:
    """Spawns kit commands as child processes that die with the agent and do not keep its OOM protection."""

    def __init__(self, *, has_groups: bool) -> None:
        """Create the launcher.

        `has_groups` says whether applications are started in their own cgroups. If not, every command is
        treated as if it might start an application.
        """
        self._has_groups = has_groups
        # Child processes inherit this protection.
        self._protected = int(Path("/proc/self/oom_score_adj").read_text()) < 0
        self._direct_slots = threading.Semaphore(MAX_DIRECT_COMMANDS)

    async def start(
        self,
        argv: Sequence[str],
        env: Mapping[str, str],
        output: Output,
        *,
        group: Path | None,
        label: int | None,
        kill: Callable[[Child], Coroutine[None, None, None]],
    ) -> Child:
        """Spawn `argv` with `label`, inside the cgroup directory `group` if one is given.

        Raise OSError on failure. `kill` terminates a command that starts although the caller is cancelled.
        """
        lane = Lane.KITS if self._has_groups and label is None else Lane.LABELLED
        files = (subprocess.DEVNULL, output.out.file, output.err.file)

        def launch(execute: Execute) -> Process:
            with labelling(label):
                child = self._launch(lambda command: execute(command, env, files), argv, group)
            if lane is Lane.KITS:
                clear_label(child.pid)
            return child

        return await spawn(lane, launch, kill)

    def _launch(
        self, execute: Callable[[Sequence[str]], Process], argv: Sequence[str], group: Path | None
    ) -> Process:
        """Execute `argv` through the programs that it needs. This runs in a spawning thread."""
        if group is not None:
            enter = ("sh", "-c", _RESET_OOM_SCORE * self._protected + _ENTER_CGROUP, str(group))
            return execute((*enter, *_LAUNCHER, *argv))
        if self._protected and not self._has_groups:
            return execute((*_CHOOM, *_LAUNCHER, *argv))
        child = self._start_directly(execute, argv) or execute((*_LAUNCHER, *argv))
        if self._protected:
            with suppress(OSError):  # The process has already exited.
                # Write the value directly, because running choom(1) would cost as much as setpriv.
                Path(f"/proc/{child.pid}/oom_score_adj").write_bytes(b"0")
        return child

    def _start_directly(
        self, execute: Callable[[Sequence[str]], Process], argv: Sequence[str]
    ) -> Process | None:
        """Spawn `argv` without setpriv if possible. Return None if the caller must use setpriv instead.

        That includes a program that cannot be executed, so that setpriv reports the reason.
        """
        if not is_in_memory(argv[0]) or not self._direct_slots.acquire(blocking=False):
            return None
        pipe: tuple[int, ...] = ()
        child = None
        try:
            pipe = os.pipe()
            child = execute(argv)
        except OSError as error:
            if error.filename != argv[0]:
                raise
            return None
        finally:
            if child is None:
                self._release_pipe(pipe)
        # Only the agent holds the ends of the pipe, so both close when it dies. When the first end closes,
        # the kernel sends SIGKILL to the child, which owns the other. See fcntl(2), "Managing signals".
        for end in pipe:
            fcntl.fcntl(end, fcntl.F_SETOWN, child.pid)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
        child.on_close = partial(self._release_pipe, pipe)
        return child

    def _release_pipe(self, pipe: tuple[int, ...]) -> None:
        self._direct_slots.release()
        for end in pipe:
            os.close(end)


def is_in_memory(program: str) -> bool:
    """Return whether a program and its interpreter, if any, are cached so that executing them needs no disk
    I/O.

    The check itself performs no disk I/O.
    """
    head = _read_cached_head(os.fsencode(program))
    if head.startswith(b"#!") and (shebang := head[2:].split(maxsplit=1)):
        head = _read_cached_head(shebang[0])
    return head.startswith(b"\x7fELF")


def _read_cached_head(path: bytes) -> bytes:
    """Return the first bytes of a file on the root filesystem if they are in the page cache.

    Return b"" otherwise, and always on kernels older than Linux 5.12.
    """
    file = _libc.syscall(_OPENAT2, -1, path, _HOW, _HOW_BYTES) if path.startswith(b"/") else -1
    if file < 0:
        return b""
    try:
        return syscalls.read_cached(file, _HEAD_BYTES)
    except OSError:
        return b""
    finally:
        os.close(file)
