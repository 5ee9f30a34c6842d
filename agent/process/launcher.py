"""Starts a kit's command.

Keeps:
- the event loop never waits for the disk that holds a program. It executes what the kernel has in memory,
  such as a check that runs every few seconds. For any other it executes setpriv(1), which is in the page
  cache, and setpriv executes the program: that takes more than twice the processor time;
- a command doesn't outlive an agent that was killed: its work would go on behind the next one's back;
- an application isn't protected from the OOM killer as the agent is, from its first moment on. Nor is any
  other command once it is started; a process that it has made by then stays protected.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from agent.process.output import Output
from agent.system.child import Child
from agent.system.programs import find_program

MOST_DIRECT = 32  # commands at a time without setpriv: each takes two more descriptors
CANT_EXECUTE = "setpriv: failed to execute "  # how its complaint begins
_SETPRIV = find_program("setpriv") or "setpriv"  # so that no start looks for it
_LAUNCHER = (_SETPRIV, "--pdeathsig", "KILL", "--")
_ENTER = '{ [ -d "$0" ] || mkdir "$0"; echo 0 >"$0/cgroup.procs"; } 2>/dev/null; exec "$@"'
_UNPROTECTED = "echo 0 >/proc/$$/oom_score_adj; "  # before an application is begun, not a moment later
_CHOOM = ("choom", "-n", "0", "--")  # the same without a shell

# openat2(2): the path crosses no mount point, and the kernel knows all of it without asking a disk.
_OPENAT2, _RESOLVE_NO_XDEV, _RESOLVE_CACHED = 437, 0x01, 0x20
_HOW = (ctypes.c_uint64 * 3)(os.O_CLOEXEC | os.O_NONBLOCK, 0, _RESOLVE_NO_XDEV | _RESOLVE_CACHED)
_HOW_BYTES = ctypes.c_size_t(ctypes.sizeof(_HOW))
_HEAD_BYTES = 256  # what the kernel reads to learn how a file is executed

_libc = ctypes.CDLL(None)


class Launcher:
    """Of one agent."""

    def __init__(self, *, has_groups: bool) -> None:
        """`has_groups`: applications are started in control groups; else any command may start one."""
        self._has_groups = has_groups
        self._protected = int(Path("/proc/self/oom_score_adj").read_text()) < 0  # and so its children are
        self._direct = 0

    def start(
        self, argv: Sequence[str], env: Mapping[str, str], output: Output, *, group: Path | None
    ) -> Child:
        """Start it, in the control group of that folder if there is one; raises OSError."""
        execute = partial(
            Child, env=env, stdin=subprocess.DEVNULL, stdout=output.out.file, stderr=output.err.file
        )
        if group is not None:
            enter = ("sh", "-c", _UNPROTECTED * self._protected + _ENTER, str(group))
            return execute((*enter, *_LAUNCHER, *argv))
        if self._protected and not self._has_groups:
            return execute((*_CHOOM, *_LAUNCHER, *argv))
        child = self._directly(execute, argv) or execute((*_LAUNCHER, *argv))
        if self._protected:
            with suppress(OSError):  # it has ended
                # choom(1) would cost as much as setpriv.
                Path(f"/proc/{child.pid}/oom_score_adj").write_bytes(b"0")
        return child

    def _directly(self, execute: Callable[[Sequence[str]], Child], argv: Sequence[str]) -> Child | None:
        """None where it takes setpriv, which also says what is wrong with a program."""
        if self._direct == MOST_DIRECT or not is_in_memory(argv[0]):
            return None
        pipe, child = os.pipe(), None
        self._direct += 1
        try:
            child = execute(argv)
        except OSError as error:
            if error.filename != argv[0]:
                raise
            return None
        finally:
            if child is None:
                self._let_go(pipe)
        # The agent alone has both ends, and its death closes them. When the first is closed the kernel
        # signals the owner of the other: fcntl(2), "Managing signals".
        for end in pipe:
            fcntl.fcntl(end, fcntl.F_SETOWN, child.pid)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
        child.exited.add_done_callback(lambda _: self._let_go(pipe))
        return child

    def _let_go(self, pipe: tuple[int, int]) -> None:
        self._direct -= 1
        for end in pipe:
            os.close(end)


def is_in_memory(program: str) -> bool:
    """Can it be executed without a disk's answer, and its interpreter too? To ask needs none either."""
    head = _head(os.fsencode(program))
    if head.startswith(b"#!") and (words := head[2:].split(maxsplit=1)):
        head = _head(words[0])
    return head.startswith(b"\x7fELF")


def _head(path: bytes) -> bytes:
    """How a file of the root filesystem begins, if that is in memory. Else, or before Linux 5.12, nothing."""
    file = _libc.syscall(_OPENAT2, -1, path, _HOW, _HOW_BYTES) if path.startswith(b"/") else -1
    if file < 0:
        return b""
    head = bytearray(_HEAD_BYTES)
    try:
        return bytes(head[: os.preadv(file, [head], 0, os.RWF_NOWAIT)])
    except OSError:
        return b""
    finally:
        os.close(file)
