"""A database server on this machine: its processes, known by their data directory.

Invariants:
- no pid file is believed: it comes along with the data, from a machine on which other processes had these
  numbers. A server's processes are those of its name whose working directory is its data directory;
- it is gone when none of them is left, those that lost their parent included, and the one that is about to
  begin it: a busy machine may get to that after the action that started it was cut short;
- it runs as its user, in the session of the action that started it: `su -` would have PAM begin another one,
  and take the server out of its control group.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import re
import signal
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from recovery_kits.contract import Run
from recovery_kits.linux import processes
from recovery_kits.linux.processes import Process

KILL_LIMIT_S = 10.0  # for the kernel to end what was killed
POLL_S = 0.1
LOOKING_SHARE = 0.2  # of a processor, at most: a server that recovers needs the rest
_PROC = Path("/proc")
_LAUNCHER = "setsid"
_IN_BACKGROUND = f'exec {_LAUNCHER} --fork "$@" </dev/null >>"$0" 2>&1'  # by &, it would ignore SIGINT
_LAST_BYTES, _LAST_LINES = 4_096, 3  # of a log, for an error
_PREFIX = re.compile(  # a date and the like, before how bad it is
    r"^.*?(?=\b(?:LOG|WARNING|ERROR|FATAL|PANIC|HINT|DETAIL): |\[(?:Note|Warning|ERROR)\] )"
)


@dataclass
class DatabaseServer:
    """The processes with one of these names that work in `data`, and what they print."""

    names: Collection[str]
    data: Path
    log: Path
    user: str | None = None  # who runs it; None: who owns the data
    title: str = ""  # what the processes call themselves that the first one starts
    seen: list[Process] = field(default_factory=list)  # when they were looked for last
    begin: int = 0  # of the part of the log that it has written since it was started here
    _look_s = 0.0  # the processor time that the last look took: it reads a file of each process there is

    async def start(self, run: Run, user: str, argv: Sequence[str], env: Mapping[str, str]) -> None:
        """Start it in the background. Raises CommandFailed, OSError."""
        self.begin = await asyncio.to_thread(_size, self.log)
        await run(*as_user(user), "sh", "-c", _IN_BACKGROUND, str(self.log), *argv, env=env)

    async def processes(self) -> list[Process]:
        """Those there are now."""
        self.seen, self._look_s = await asyncio.to_thread(self._look)
        return self.seen

    async def pause(self) -> None:
        """Between two looks."""
        await asyncio.sleep(max(POLL_S, self._look_s / LOOKING_SHARE))

    async def runs(self) -> bool:
        """Whether the first process is there, and not just some that have outlived it."""
        return any(map(self._is_first, await self.processes()))

    async def send(self, number: signal.Signals) -> None:
        """Signal the first process, which takes signals for all."""
        await asyncio.to_thread(self._send, number)

    async def gone_within(self, limit_s: float) -> bool:
        """Wait for their end; False when one is left after that time."""
        until = time.monotonic() + limit_s
        while await self.processes():
            if time.monotonic() >= until:
                return False
            await self.pause()
        return True

    async def kill(self) -> None:
        """Kill all, and return when they are gone. Raises OSError: TimeoutError for what can't be ended."""
        await asyncio.to_thread(self._kill)

    async def last_words(self) -> str:
        """What it printed last."""
        return await asyncio.to_thread(last_lines, self.log, self.begin) or f"it has ended; see {self.log}"

    def _look(self) -> tuple[list[Process], float]:
        began_s = time.thread_time()
        return [each for _, each in self._found()], time.thread_time() - began_s

    def _found(self) -> list[tuple[str, Process]]:
        return processes.running_as((_LAUNCHER, *self.names), self._is_ours, self._users())

    def _users(self) -> list[int]:
        users = list[int]()
        with suppress(OSError):
            users.append(self.data.stat().st_uid)
        with suppress(KeyError):
            users += [pwd.getpwnam(self.user).pw_uid] if self.user else []
        return users

    def _send(self, number: signal.Signals) -> None:
        for name, each in self._found():
            if self._is_first(each):
                processes.send(each, name, number)

    def _kill(self) -> None:
        while found := self._found():  # again: one may have got another name meanwhile
            for name, each in found:  # all, before one starts others
                processes.send(each, name, signal.SIGKILL)
            for name in sorted({name for name, _ in found}):
                processes.end(name, self._is_ours, KILL_LIMIT_S, self._users())

    def _is_first(self, process: Process) -> bool:
        return not (self.title and process.argv and process.argv[0].startswith(self.title))

    def _is_ours(self, process: Process) -> bool:
        """By the directory itself: in a container, another one may have the same name."""
        with suppress(OSError):
            place = _PROC / str(process.pid) / "cwd"
            if place.samefile(self.data):
                return True
            # It is about to go there. `/` is where the agent's commands begin.
            words = (word.rpartition("=")[2] for word in process.argv)
            return place.samefile("/") and str(self.data) in words
        return False


def work_done(found: Collection[Process], unit_ms: int) -> int:
    """A number that grows while these work: their CPU time in this unit, and the bytes they moved."""
    done = 0
    for each in found:
        with suppress(OSError):
            clock = ~each.pid << 3 | 2  # clock_getcpuclockid(3); proc(5) has hundredths of a second only
            moved = (_PROC / str(each.pid) / "io").read_text().split()
            done += time.clock_gettime_ns(clock) // (unit_ms * 1_000_000) + int(moved[1]) + int(moved[3])
    return done


def has_socket(process: Process, path: str) -> bool:
    """Whether it has bound a Unix socket to this path; proc(5)."""
    place = _PROC / str(process.pid)
    try:
        rows = [line.split(None, 7) for line in (place / "net/unix").read_text(errors="replace").splitlines()]
        sockets = {f"socket:[{row[6]}]" for row in rows if row[7:] == [path]}
        for descriptor in (place / "fd").iterdir() if sockets else ():
            with suppress(FileNotFoundError):  # it was closed meanwhile
                if str(descriptor.readlink()) in sockets:
                    return True
    except (FileNotFoundError, ProcessLookupError):
        pass  # it has ended
    return False


def as_user(name: str) -> tuple[str, ...]:
    """What comes before a command that this user shall run; nothing where we are that user."""
    known = pwd.getpwnam(name)
    if known.pw_uid == os.geteuid():
        return ()
    return ("setpriv", f"--reuid={known.pw_uid}", f"--regid={known.pw_gid}", "--init-groups", "--")


def make_folder(path: Path, user: str) -> None:
    """Make a folder of this user's, such as one on a tmpfs that a boot has emptied."""
    if path.is_dir():
        return
    path.mkdir(mode=0o755, parents=True, exist_ok=True)
    if os.geteuid() == 0:
        known = pwd.getpwnam(user)
        os.chown(path, known.pw_uid, known.pw_gid)


def last_lines(log: Path, begin: int = 0) -> str:
    """The end of a log since that place, without dates; "" where there is none."""
    try:
        with log.open("rb") as file:
            file.seek(max(begin, _size(log) - _LAST_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    told = [_PREFIX.sub("", line).strip() for line in lines if line.strip()]
    return "; ".join(told[-_LAST_LINES:])


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
