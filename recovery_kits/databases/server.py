"""Finds, starts and signals the processes of a database server, which are identified by their data directory.

Invariants:
- PID files are not trusted, because they move with the data from a host with different processes. A process
  belongs to the server if it has one of the server's names and its working directory is the data directory.
- The server counts as stopped only when none of its processes is left. This includes orphaned children, and
  the launcher process, which on a busy host may start the server after the restore was cancelled.
- The server runs as its own user without a PAM session. `su -` would open a new session and so move the
  server out of the resource's control group.
"""

import asyncio
import os
import pwd
import re
import signal
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from agent.system.files import file_labels, user_paths
from agent.system.processes import procfs
from recovery_kits.contract import Check, Run
from recovery_kits.linux import processes
from recovery_kits.linux.processes import Process, ProcessFilter
from recovery_kits.linux.users import as_user
from recovery_kits.sdk import results
from recovery_kits.sdk.log_lines import summarize_evidence

KILL_TIMEOUT_S = 10.0  # How long to wait for killed processes to exit.
POLL_INTERVAL_S = 0.1
MAX_SCAN_CPU_SHARE = 0.2  # The maximum share of one CPU for polling. Crash recovery needs the rest.
_LAUNCHER = "setsid"
# A process started with `&` would ignore SIGINT, so the shell uses `setsid --fork` instead.
_IN_BACKGROUND = f'exec {_LAUNCHER} --fork "$@" </dev/null >>"$0" 2>&1'
_LAST_BYTES = 4_096  # How much of the log's tail is read for an error message.
_START_BYTES = 64 << 10  # How much of the output of a start is searched for its decisive line.
_PREFIX = re.compile(  # The timestamp and other fields that precede the severity in a log line.
    r"^.*?(?=\b(?:LOG|WARNING|ERROR|FATAL|PANIC|HINT|DETAIL): |\[(?:Note|System|Warning|ERROR)\] )"
)


@dataclass
class DatabaseServer:
    """A database server's log file and processes, which are identified by name and working directory."""

    names: Collection[str]
    data: Path
    log: Path
    user: str | None = None  # The user that runs the server, or None for the owner of `data`.
    title: str = ""  # The prefix of the child processes' titles, which the main process does not have.
    last_scan: list[Process] = field(default_factory=list)  # The result of the last process scan.
    # The size of each log file when this object last started the server.
    log_offsets: dict[Path, int] = field(default_factory=dict)
    started_as: str = ""  # The user as which this object last started the server.
    hidden: bool = False  # Selects the server whose directory a mount on `data` hides instead.
    _scan_cpu_s = (
        0.0  # The CPU time of the last process scan, which reads a file for every process on the host.
    )

    async def start(
        self, run: Run, user: str, argv: Sequence[str], env: Mapping[str, str], *, own_log: Path | None = None
    ) -> None:
        """Start the server in the background, with its output in `log`.

        `own_log` is a file to which the server redirects its output. May raise CommandFailed or OSError.
        """
        logs = (own_log, self.log) if own_log else (self.log,)
        self.started_as = user
        self.log_offsets = await asyncio.to_thread(
            user_paths.call_as, user, lambda: {log: _size(log) for log in logs}
        )
        await run(
            *await asyncio.to_thread(as_user, user), "sh", "-c", _IN_BACKGROUND, str(self.log), *argv, env=env
        )

    async def processes(self) -> list[Process]:
        """Scan for the server's processes and return them. The result is also stored in `last_scan`."""
        self.last_scan, self._scan_cpu_s = await asyncio.to_thread(self._timed_scan)
        return self.last_scan

    async def pause(self) -> None:
        """Sleep between two process scans, long enough to keep their CPU usage below `MAX_SCAN_CPU_SHARE`."""
        await asyncio.sleep(max(POLL_INTERVAL_S, self._scan_cpu_s / MAX_SCAN_CPU_SHARE))

    async def is_running(self) -> bool:
        """Return whether the server's main process is running. Orphaned child processes do not count."""
        await self.processes()
        return bool(self.main_processes())

    def main_processes(self) -> list[Process]:
        """Return the main process from the last scan, with any launcher or child that has no title yet."""
        return [process for process in self.last_scan if self._is_main(process)]

    async def send_signal(self, number: signal.Signals, matches: ProcessFilter | None = None) -> None:
        """Send a signal to the processes that `matches` selects, or by default to the main process."""
        await asyncio.to_thread(self._send, number, matches or self._is_main)

    async def wait_for_exit(self, timeout_s: float) -> bool:
        """Wait until all server processes have exited. Return False if any remains after the timeout."""
        deadline = time.monotonic() + timeout_s
        while await self.processes():
            if time.monotonic() >= deadline:
                return False
            await self.pause()
        return True

    async def kill(self) -> None:
        """Kill all server processes and wait until they exit.

        Raise OSError, such as TimeoutError, on failure.
        """
        await asyncio.to_thread(self._kill)

    async def log_tail(self, max_lines: int | None = None) -> str:
        """Return the last lines that the server has logged since its start, or ""."""
        offsets = self.log_offsets or {self.log: 0}
        for log, offset in offsets.items():
            if tail := await asyncio.to_thread(self._summarize_log, log, offset, max_lines):
                return tail
        return ""

    async def explain_exit(self) -> Check:
        """Return the failure of a start, with the evidence in the server's log."""
        log = next(iter(self.log_offsets), self.log)
        if not (tail := await self.log_tail()):
            return Check.failed(f"the database server exited without output; see {log}")
        output = await asyncio.to_thread(self._summarize_start) or tail
        return Check.failed(f"the database server exited (see {log})", output=output)

    def _acting_as_user(self) -> AbstractContextManager[None]:
        return user_paths.acting_as(self.started_as or self.user or user_paths.find_owner(self.data))

    def _summarize_log(self, log: Path, offset: int, max_lines: int | None) -> str:
        with suppress(OSError), self._acting_as_user():
            return summarize_log(log, offset, max_lines)
        return ""

    def _summarize_start(self) -> str:
        for log, offset in self.log_offsets.items():
            with suppress(OSError), self._acting_as_user(), user_paths.open_file(log) as file:
                file.seek(offset)
                if summary := summarize_evidence(file.read(_START_BYTES).decode(errors="replace")):
                    return summary
        return ""

    def _timed_scan(self) -> tuple[list[Process], float]:
        started_s = time.thread_time()
        return [process for _, process in self._scan()], time.thread_time() - started_s

    def _scan(self) -> list[tuple[str, Process]]:
        return processes.running_as((_LAUNCHER, *self.names), self._is_server_process, self._users())

    def _users(self) -> list[int]:
        users = list[int]()
        with suppress(OSError):
            users.append(self.data.stat().st_uid)
        with suppress(KeyError):
            users += [pwd.getpwnam(self.user).pw_uid] if self.user else []
        return users

    def _send(self, number: signal.Signals, matches: ProcessFilter) -> None:
        for name, process in self._scan():
            if matches(process):
                processes.send_signal(process, name, number)

    def _kill(self) -> None:
        while found := self._scan():  # Repeat, because a process may have changed its name with exec.
            for name, process in found:  # Kill all of them first, so that none can fork replacements.
                processes.send_signal(process, name, signal.SIGKILL)
            for name in sorted({name for name, _ in found}):
                processes.kill_all(name, self._is_server_process, KILL_TIMEOUT_S, self._users())

    def _is_main(self, process: Process) -> bool:
        return not (self.title and process.argv and process.argv[0].startswith(self.title))

    def _is_server_process(self, process: Process) -> bool:
        """Return whether a process runs in this server's data directory, or is about to change to it.

        Directories are compared by inode, because a server in a container may use the same path for other
        data.
        """
        with suppress(OSError):
            cwd = Path(procfs.ROOT, str(process.pid), "cwd")
            if self.hidden:
                is_on_host = (cwd.parent / "ns/mnt").samefile(Path(procfs.ROOT, "self/ns/mnt"))
                return is_on_host and cwd.readlink() == self.data and not cwd.samefile(self.data)
            if cwd.samefile(self.data):
                return True
            # A server that is just starting is still in `/`, the working directory of the agent's commands.
            arguments = (argument.rpartition("=")[2] for argument in process.argv)
            return cwd.samefile("/") and str(self.data) in arguments
        return False


def work_done(server_processes: Collection[Process], unit_ms: int) -> int:
    """Return a counter that increases while the given processes are doing work.

    It is the sum of their CPU time, in units of `unit_ms`, and the bytes that they have read and written.
    """
    done = 0
    for process in server_processes:
        with suppress(OSError):
            # This is the clock ID of clock_getcpuclockid(3). proc(5) has a resolution of only 10 ms.
            clock = ~process.pid << 3 | 2
            io = procfs.read_fields(process.pid, "io")
            done += (
                time.clock_gettime_ns(clock) // (unit_ms * 1_000_000) + int(io["rchar"]) + int(io["wchar"])
            )
    return done


def waits_for_disk(server_processes: Collection[Process]) -> bool:
    """Return whether a thread of the given processes is in uninterruptible sleep, as during an fsync."""
    for process in server_processes:
        with suppress(OSError):  # The process has exited.
            if procfs.has_blocked_thread(process.pid):
                return True
    return False


def is_stock_directory(path: Path, user: str, stock: Collection[Path]) -> bool:
    """Return whether a path is one of the directories in `stock`, or inside one that `user` gets."""
    real = Path(os.path.realpath(path))
    return real in stock or any(
        not directory.exists() or directory.stat().st_uid == pwd.getpwnam(user).pw_uid
        for directory in stock
        if real.is_relative_to(directory)
    )


def make_directory(path: Path, user: str, stock: Collection[Path] = ()) -> None:
    """Create a missing directory with the rights of `user`. Raise OSError if those do not suffice.

    The user can choose `path`. Root therefore creates only the distribution's directories in `stock`, which
    must be directly in a directory of root, and gives them to the user.
    """
    for directory in stock:
        is_missing = not os.path.lexists(directory)
        if is_missing and os.geteuid() == 0 and is_stock_directory(path, user, [directory]):
            account = pwd.getpwnam(user)
            file_labels.make_directories(directory, 0o755)
            os.chown(directory, account.pw_uid, account.pw_gid)
    user_paths.call_as(user, file_labels.make_directories, path, 0o755)


def summarize_log(log: Path, offset: int = 0, max_lines: int | None = None) -> str:
    """Return a summary of the end of a log after the byte `offset`, or "" if it is empty or unreadable."""
    try:
        with user_paths.open_file(log) as file:
            file.seek(max(offset, file.seek(0, os.SEEK_END) - _LAST_BYTES))
            return summarize_output(file.read(_LAST_BYTES).decode(errors="replace"), max_lines)
    except OSError:
        return ""


def summarize_output(output: str, max_lines: int | None = None) -> str:
    """Return the last lines of a server's or client's output, without timestamps and joined by "; ".

    If some lines are marked `[ERROR]`, only those count, because MySQL logs its shutdown after them.
    """
    lines = [line for line in output.splitlines() if line.strip()]
    lines = [line for line in lines if "[ERROR] " in line] or lines
    return results.last_lines(
        "\n".join(_PREFIX.sub("", line) for line in lines[-max_lines if max_lines else 0 :])
    )


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
