"""A simulated machine: an init process in its own network, mount, PID, IPC and UTS namespaces.

Invariants:
- Killing init simulates a power cut. The kernel kills every process of the machine and removes its mounts and
  links.
- Every machine is nested in one outer machine, which simulates the VPC. The outer init exits when the pipe on
  its standard input closes, so all machines disappear when their creator exits, even after `kill -9`.
"""

import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import IO, Protocol

OPERATION_TIMEOUT_S = 60.0  # Generous timeout for operations that are nearly instant on an idle host.
NAMESPACES = ("--net", "--uts", "--ipc", "--mount", "--pid")


class CommandFailedError(Exception):
    """A command on a simulated machine exited with a nonzero status.

    The message has the form `db-01: ip link: exit 1: no such device`.
    """

    def __init__(self, machine: str, argv: Sequence[str], code: int, output: str) -> None:
        super().__init__(f"{machine}: {' '.join(argv)}: exit {code}: {output.strip()}")
        self.code, self.output = code, output


class WaitTimeoutError(Exception):
    """An awaited condition did not become true before the timeout."""


def wait_until(
    condition: Callable[[], object], timeout_s: float, description: str, interval_s: float = 0.02
) -> None:
    """Poll `condition` until it is true. Raise WaitTimeoutError with `description` after `timeout_s`
    seconds.

    A long wait polls less often, because most polls are requests that keep an agent busy.
    """
    started = time.monotonic()
    while not condition():
        if (waited_s := time.monotonic() - started) > timeout_s:
            raise WaitTimeoutError(f"condition not met within {timeout_s} s: {description}")
        time.sleep(max(interval_s, min(waited_s / 10, 0.2)))


class Waiter(Protocol):
    """The host's process that waits for a program on a machine, and exits with its code."""

    @property
    def pid(self) -> int:
        """Return the process ID on the host."""

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""

    def wait(self, timeout: float, /) -> int:
        """Return the exit code, or raise subprocess.TimeoutExpired."""


class Process:
    """A background process on a simulated machine. Its output goes to the file `log`."""

    def __init__(self, nsenter: Waiter, log: Path) -> None:
        self._nsenter, self.log = nsenter, log  # The host-side nsenter process waits for the program.

    @property
    def running(self) -> bool:
        """Return whether the process is still running."""
        return self._nsenter.poll() is None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process. Do nothing if it has exited."""
        for pid in children(self.nsenter_pid):
            send_signal(pid, number)

    @property
    def nsenter_pid(self) -> int:
        """Return the host pid of the nsenter process, which is the program's parent."""
        return self._nsenter.pid

    def resume(self) -> None:
        """Send SIGCONT to the parent nsenter process, which stops itself whenever its child is stopped."""
        if self.running:
            send_signal(self.nsenter_pid, signal.SIGCONT)

    def wait(self, timeout_s: float) -> int:
        """Wait for the process to exit and return its exit code, or raise subprocess.TimeoutExpired."""
        return self._nsenter.wait(timeout_s)

    def stop(self, timeout_s: float = 5.0) -> None:
        """Send SIGTERM, then SIGKILL if the process has not exited within `timeout_s` seconds."""
        self.send(signal.SIGTERM)
        try:
            self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            self.wait(OPERATION_TIMEOUT_S)


class BaseMachine(ABC):
    """A machine simulated with Linux namespaces. It is powered off until `boot` is called.

    A subclass decides how the namespaces are created, and so which of the host's files the machine sees.
    """

    def __init__(self, name: str, logs: Path) -> None:
        self.name = name
        self.logs = logs
        self._wrapper: subprocess.Popen[bytes] | None = None
        self._init_pid = 0  # In the host's PID namespace.
        self._spawned: list[Process] = []

    @abstractmethod
    def nsenter_argv(self) -> list[str]:
        """Return the nsenter prefix that makes the rest of a command line run on this machine."""

    @abstractmethod
    def _prepare_boot(self) -> list[str]:
        """Return the command that creates the namespaces, and whose init process then prints "ready"."""

    @abstractmethod
    def _environment(self, extra: Mapping[str, str]) -> dict[str, str]:
        """Return the complete environment of a command on this machine."""

    @property
    def on(self) -> bool:
        """Return whether the machine is powered on, that is, whether its init process is alive."""
        return self._wrapper is not None and self._wrapper.poll() is None

    def boot(self) -> None:
        """Power on with only the loopback device. Raise CommandFailedError if that fails."""
        assert not self.on, f"{self.name} is on"
        argv = self._prepare_boot()
        with self._open_init_log() as log:
            self._wrapper = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=self._environment({})
            )
            assert self._wrapper.stdout
            if self._wrapper.stdout.readline() != b"ready\n":
                code = self._wrapper.wait(OPERATION_TIMEOUT_S)
                log.seek(0)
                raise CommandFailedError(self.name, ["boot"], code, last_lines(log.read()))
        self._init_pid = self._wrapper.pid
        while below := children(self._init_pid):
            self._init_pid = below[0]

    def _open_init_log(self) -> IO[bytes]:
        self.logs.mkdir(parents=True, exist_ok=True)
        return (self.logs / f"{self.name}.init.log").open("a+b")

    def power_off(self) -> None:
        """Simulate a power cut, and wait until every process has exited. Do nothing if the machine is off."""
        if self._wrapper is None:
            return
        pids = self.everything()
        if self._wrapper.poll() is None:
            send_signal(self._init_pid, signal.SIGKILL)
        # Killed processes are reaped by their nsenter parent, which must be resumed if the machine was
        # frozen. A process that is blocked on the host's disk exits only when its I/O completes.
        try:
            wait_until(self._has_exited, OPERATION_TIMEOUT_S, f"all processes of {self.name} have exited")
        except WaitTimeoutError as exc:
            raise WaitTimeoutError(
                f"{exc}; remaining: {'; '.join(filter(None, map(_describe_process, pids)))}"
            ) from None
        for process in self._spawned:
            process.wait(OPERATION_TIMEOUT_S)
        self._spawned.clear()
        for pipe in (self._wrapper.stdin, self._wrapper.stdout):
            if pipe:
                pipe.close()
        self._wrapper = None

    def _has_exited(self) -> bool:
        self._resume()
        return not self.on

    def pid_in_outer(self) -> int:
        """Return the pid of this machine's init process in the PID namespace of the parent machine."""
        status = Path(f"/proc/{self._init_pid}/status").read_text()
        numbers = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()[1:]
        return int(numbers[-2])

    def run(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        stdin: str = "",
        timeout_s: float = 60.0,
        check: bool = True,
    ) -> str:
        """Run a command on the machine and return its standard output.

        If `check` is true, raise CommandFailedError for a nonzero exit status.
        """
        done = subprocess.run(
            [*self.nsenter_argv(), *argv],
            env=self._environment(env or {}),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        if check and done.returncode != 0:
            raise CommandFailedError(self.name, argv, done.returncode, done.stdout + done.stderr)
        return done.stdout

    def spawn(
        self, *argv: str, log: str, env: Mapping[str, str] | None = None, pass_fds: Collection[int] = ()
    ) -> Process:
        """Start a background command that writes its output to the file `log` in the log directory.

        The command is killed when the machine powers off.
        """
        path = self.logs / log
        with path.open("ab") as out:
            entered = subprocess.Popen(
                [*self.nsenter_argv(), *argv],
                env=self._environment(env or {}),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                pass_fds=pass_fds,
            )
        return self._track(Process(entered, path))

    def _track(self, process: Process) -> Process:
        self._spawned = [*(spawned for spawned in self._spawned if spawned.running), process]
        return process

    def path(self, machine_path: str) -> Path:
        """Translate a path on the machine, such as "/run/kagemusha/agent.sock", to a path on the host."""
        return Path(f"/proc/{self._init_pid}/root{machine_path}")

    def processes(self) -> list[int]:
        """Return the host pids of all processes on the machine except init."""
        mine = _namespace(self._init_pid)  # None if the machine has just powered itself off.
        return [pid for pid in processes(mine) if pid != self._init_pid] if mine else []

    def everything(self) -> list[int]:
        """Return the host pids of all processes on the machine, including init. The list is empty if it is
        off.
        """
        return [self._init_pid, *self.processes()] if self.on else []

    def _resume(self) -> None:
        for process in self._spawned:
            process.resume()


def processes(namespace: Path) -> list[int]:
    """Return the host pids of all processes in a PID namespace, given as the target of `/proc/PID/ns/pid`."""
    numbers = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    return [pid for pid in numbers if _namespace(pid) == namespace]


def _namespace(pid: int) -> Path | None:
    try:
        return Path(f"/proc/{pid}/ns/pid").readlink()
    except OSError:  # The process has exited, or belongs to another user.
        return None


def _describe_process(pid: int) -> str:
    """Return a process's pid, name, state and kernel wait channel, or "" if the process no longer exists."""
    try:
        stat, where = (Path(f"/proc/{pid}/{name}").read_text() for name in ("stat", "wchan"))
    except OSError:
        return ""
    return f"{' '.join(stat.split()[:3])} in {where}"


def children(pid: int) -> list[int]:
    """Return the host pids of a process's children, or an empty list if the process no longer exists."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except FileNotFoundError, ProcessLookupError:
        return []


def send_signal(pid: int, number: signal.Signals) -> None:
    """Send a signal to a process, unless it has exited."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return  # The process has already exited.


def last_lines(output: bytes) -> str:
    """Return the end of a program's output, for an error message."""
    return "\n".join(output.decode(errors="replace").splitlines()[-20:])
