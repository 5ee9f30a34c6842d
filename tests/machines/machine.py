"""A simulated machine: an init process in its own network, mount, PID, IPC and UTS namespaces.

Invariants:
- Killing init simulates a power cut. The kernel kills every process of the machine and removes its mounts and
  links.
- Every machine is nested in one outer machine, which simulates the VPC. The outer init exits when the pipe on
  its standard input closes, so all machines disappear when the test process exits, even after `kill -9`.
- A machine shares only its `disk` directory and the paths outside /run, /mnt and /tmp with the host.
"""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support import host_disks
from tests.support.forked import ForkedProcess
from tests.support.reset_guard import COVER

PROJECT = Path(__file__).resolve().parents[2]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# In a child PID namespace, reboot(2) terminates only that namespace. The script refuses to run in the initial
# PID namespace, whose inode number is from linux/nsfs.h. It is written in Perl, which starts ten times faster
# than Python, because it substitutes for an immediate kernel reset.
_REBOOT = {"x86_64": 169, "aarch64": 142}[platform.machine()]
_POWER_OFF_SCRIPT = f"""
$here = readlink("/proc/self/ns/pid");
die "this is no test's machine" if !$here || $here eq "pid:[{0xEFFFFFFC}]";
syscall({_REBOOT}, 0xfee1dead, 0x28121969, 0x01234567, 0);
"""
POWER_OFF_COMMAND = ("/usr/bin/perl", "-e", _POWER_OFF_SCRIPT)
OPERATION_TIMEOUT_S = 60.0  # Generous timeout for operations that are nearly instant on an idle host.
_NAMESPACES = ("--net", "--uts", "--ipc", "--mount", "--pid")
_PRIVATE_MOUNTS = ("/run", "/mnt")  # Each machine mounts its own filesystem on these paths.

# $1 is the hostname. $2 is the host directory that survives a power cut, or "" for none.
_INIT = f"""
set -e
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /mnt
mkdir /mnt/disk /mnt/DIR1 /mnt/DIR2
[ -z "$2" ] || mount --bind "$2" /mnt/disk
{COVER}
cat /proc/sys/kernel/random/uuid >/run/boot_id # Without a new id, a reboot would look like an agent restart.
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
rm /run/boot_id
hostname "$1"
ip link set lo up
echo ready
# Run until standard input closes. The kernel reaps the children of a parent that ignores SIGCHLD.
exec env --ignore-signal=CHLD cat >/dev/null
"""


class CommandFailedError(Exception):
    """A command on a lab machine exited with a nonzero status.

    The message has the form `db-01: ip link: exit 1: no such device`.
    """

    def __init__(self, machine: str, argv: Sequence[str], code: int, output: str) -> None:
        super().__init__(f"{machine}: {' '.join(argv)}: exit {code}: {output.strip()}")
        self.code, self.output = code, output


class WaitTimeoutError(Exception):
    """A condition that a test waited for did not become true before the timeout."""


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


class Process:
    """A background process on a simulated machine. Its output goes to the file `log`."""

    def __init__(self, nsenter: subprocess.Popen[bytes] | ForkedProcess, log: Path) -> None:
        self._nsenter, self.log = nsenter, log  # The host-side nsenter process waits for the program.

    @property
    def running(self) -> bool:
        """Return whether the process is still running."""
        return self._nsenter.poll() is None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process. Do nothing if it has exited."""
        for pid in children(self.nsenter_pid):
            _kill(pid, number)

    @property
    def nsenter_pid(self) -> int:
        """Return the host pid of the nsenter process, which is the program's parent."""
        return self._nsenter.waiter_pid if isinstance(self._nsenter, ForkedProcess) else self._nsenter.pid

    def resume(self) -> None:
        """Send SIGCONT to the parent nsenter process, which stops itself whenever its child is stopped."""
        if self.running:
            _kill(self.nsenter_pid, signal.SIGCONT)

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


class Machine:
    """A machine simulated with Linux namespaces. It is powered off until `boot` is called.

    `parent` is the machine in which this machine is nested, or None for the outer machine (the VPC).
    """

    def __init__(
        self, name: str, logs: Path, parent: Machine | None = None, disk: Path | None = None
    ) -> None:
        self.name, self.logs, self.parent, self.disk = name, logs, parent, disk
        self._wrapper: subprocess.Popen[bytes] | None = None
        self._init_pid = 0  # In the host's PID namespace.
        self._spawned: list[Process] = []

    @property
    def on(self) -> bool:
        """Return whether the machine is powered on, that is, whether its init process is alive."""
        return self._wrapper is not None and self._wrapper.poll() is None

    def boot(self) -> None:
        """Power on with an empty /run and /mnt, the persistent disk at /mnt/disk, and only the loopback
        device.
        """
        assert not self.on, f"{self.name} is on"
        for path in _PRIVATE_MOUNTS:
            assert not PROJECT.is_relative_to(path), f"the checkout is under {path}, which machines hide"
        self.logs.mkdir(parents=True, exist_ok=True)
        if self.disk:
            self.disk.mkdir(parents=True, exist_ok=True)
        unshare = ["unshare", *_NAMESPACES, "--fork", "--kill-child", "--mount-proc"]
        if self.parent is None and os.geteuid() != 0:
            unshare += ["--user", "--map-root-user"]
        argv = [*unshare, "sh", "-c", _INIT, "init", self.name, str(self.disk or "")]
        with (self.logs / f"{self.name}.init.log").open("ab") as log:
            self._wrapper = subprocess.Popen(
                [*(self.parent.nsenter_argv() if self.parent else []), *argv],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=_environment({}),
            )
        assert self._wrapper.stdout
        if self._wrapper.stdout.readline() != b"ready\n":
            raise CommandFailedError(self.name, ["boot"], self._wrapper.wait(5), _tail(Path(log.name)))
        self._init_pid = self._wrapper.pid
        while below := children(self._init_pid):
            self._init_pid = below[0]

    def power_off(self) -> None:
        """Simulate a power cut, and wait until every process has exited. Do nothing if the machine is off."""
        if self._wrapper is None:
            return
        pids = self.everything()
        if self._wrapper.poll() is None:
            _kill(self._init_pid, signal.SIGKILL)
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

    def nsenter_argv(self) -> list[str]:
        """Return the nsenter prefix that makes the rest of a command line run on this machine."""
        user = ["--user", "--preserve-credentials"] if os.geteuid() != 0 else []
        target = ["--target", str(self._init_pid)]
        return ["nsenter", *target, *user, *_NAMESPACES, f"--wdns={PROJECT}", "--"]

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
            env=_environment(env or {}),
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
        self, *argv: str, log: str, env: Mapping[str, str] | None = None, pass_fds: Sequence[int] = ()
    ) -> Process:
        """Start a background command that writes its output to the file `log` in the log directory.

        The command is killed when the machine powers off.
        """
        path = self.logs / log
        with path.open("ab") as out:
            entered = subprocess.Popen(
                [*self.nsenter_argv(), *argv],
                env=_environment(env or {}),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                pass_fds=pass_fds,
            )
        return self._track(Process(entered, path))

    def fork_agent(
        self, arguments: Sequence[str], *, log: str, env: Mapping[str, str], pid_file: str
    ) -> Process:
        """Start a supervisor that forks its agents from a preloaded process and writes their pid to
        `pid_file`.

        Output and lifetime are the same as for `spawn`.
        """
        path = self.logs / log
        entered = ForkedProcess(
            arguments, _environment(env), path, namespace_pid=self._init_pid, pid_file=pid_file
        )
        return self._track(Process(entered, path))

    def _track(self, process: Process) -> Process:
        self._spawned = [*(spawned for spawned in self._spawned if spawned.running), process]
        return process

    def stop_spawned(self, keep: Process) -> None:
        """Stop all background processes that were started on this machine, except for `keep`."""
        for process in self._spawned:
            if process is not keep and process.running:
                process.stop()
        self._spawned = [keep]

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

    def freeze(self) -> None:
        """Stop all processes on the machine with SIGSTOP, to simulate a hypervisor that pauses its guest."""
        frozen: set[int] = set()
        # Repeat to catch processes that were forked in the meantime.
        while new := set(self.processes()) - frozen:
            for pid in new:
                _kill(pid, signal.SIGSTOP)
            frozen |= new

    def thaw(self) -> None:
        """Resume the processes that `freeze` stopped."""
        for pid in self.processes():
            _kill(pid, signal.SIGCONT)
        self._resume()

    def _resume(self) -> None:
        for process in self._spawned:
            process.resume()


def _environment(extra: Mapping[str, str]) -> dict[str, str]:
    return {"PATH": PATH, "LANG": "C.UTF-8", "HOME": "/nonexistent", **host_disks.variables(), **extra}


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
    except (FileNotFoundError, ProcessLookupError):
        return []


def _kill(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return  # The process has already exited.


def _tail(path: Path) -> str:
    return "\n".join(path.read_text(errors="replace").splitlines()[-20:])
