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

from tests.support.forked import Forked
from tests.support.reset_guard import COVER

PROJECT = Path(__file__).resolve().parents[2]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# In a child PID namespace, reboot(2) terminates only that namespace. The script refuses to run in the initial
# PID namespace, whose inode number is from linux/nsfs.h. It is written in Perl, which starts ten times faster
# than Python, because it substitutes for an immediate kernel reset.
_REBOOT = {"x86_64": 169, "aarch64": 142}[platform.machine()]
_CUT = f"""
$here = readlink("/proc/self/ns/pid");
die "this is no test's machine" if !$here || $here eq "pid:[{0xEFFFFFFC}]";
syscall({_REBOOT}, 0xfee1dead, 0x28121969, 0x01234567, 0);
"""
CUT_MY_POWER = ("/usr/bin/perl", "-e", _CUT)
END_S = 60.0  # Generous timeout for operations that are nearly instant on an idle host.
_NAMESPACES = ("--net", "--uts", "--ipc", "--mount", "--pid")
_SHARED = ("/run", "/mnt")  # Each machine mounts its own filesystem on these paths.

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


class CommandFailed(Exception):
    """A command on a lab machine exited with a nonzero status.

    The message has the form `db-01: ip link: exit 1: no such device`.
    """

    def __init__(self, machine: str, argv: Sequence[str], code: int, output: str) -> None:
        super().__init__(f"{machine}: {' '.join(argv)}: exit {code}: {output.strip()}")
        self.code, self.output = code, output


class TimedOut(Exception):
    """A condition that a test waited for did not become true before the timeout."""


def wait_until(condition: Callable[[], object], within_s: float, what: str, every_s: float = 0.02) -> None:
    """Poll `condition` until it is true. Raise WaitTimeoutError with `description` after `timeout_s`
    seconds.
    """
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimedOut(f"condition not met within {within_s} s: {what}")
        time.sleep(every_s)


class Process:
    """A background process on a simulated machine. Its output goes to the file `log`."""

    def __init__(self, entered: subprocess.Popen[bytes] | Forked, log: Path) -> None:
        self._entered, self.log = entered, log  # The host-side nsenter process waits for the program.

    @property
    def running(self) -> bool:
        """Return whether the process is still running."""
        return self._entered.poll() is None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process. Do nothing if it has exited."""
        for pid in children(self.entered_pid):
            _kill(pid, number)

    @property
    def entered_pid(self) -> int:
        """Return the host pid of the nsenter process, which is the program's parent."""
        return self._entered.waiter_pid if isinstance(self._entered, Forked) else self._entered.pid

    def resume(self) -> None:
        """Send SIGCONT to the parent nsenter process, which stops itself whenever its child is stopped."""
        if self.running:
            _kill(self.entered_pid, signal.SIGCONT)

    def wait(self, within_s: float) -> int:
        """Wait for the process to exit and return its exit code, or raise subprocess.TimeoutExpired."""
        return self._entered.wait(within_s)

    def stop(self, within_s: float = 5.0) -> None:
        """Send SIGTERM, then SIGKILL if the process has not exited within `timeout_s` seconds."""
        self.send(signal.SIGTERM)
        try:
            self.wait(within_s)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            self.wait(END_S)


class Machine:
    """A machine simulated with Linux namespaces. It is powered off until `boot` is called.

    `parent` is the machine in which this machine is nested, or None for the outer machine (the VPC).
    """

    def __init__(
        self, name: str, logs: Path, inside: Machine | None = None, disk: Path | None = None
    ) -> None:
        self.name, self.logs, self.inside, self.disk = name, logs, inside, disk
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
        for path in _SHARED:
            assert not PROJECT.is_relative_to(path), f"the checkout is under {path}, which machines hide"
        self.logs.mkdir(parents=True, exist_ok=True)
        if self.disk:
            self.disk.mkdir(parents=True, exist_ok=True)
        unshare = ["unshare", *_NAMESPACES, "--fork", "--kill-child", "--mount-proc"]
        if self.inside is None and os.geteuid() != 0:
            unshare += ["--user", "--map-root-user"]
        argv = [*unshare, "sh", "-c", _INIT, "init", self.name, str(self.disk or "")]
        with (self.logs / f"{self.name}.init.log").open("ab") as log:
            self._wrapper = subprocess.Popen(
                [*(self.inside.enter() if self.inside else []), *argv],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=_environment({}),
            )
        assert self._wrapper.stdout
        if self._wrapper.stdout.readline() != b"ready\n":
            raise CommandFailed(self.name, ["boot"], self._wrapper.wait(5), _tail(Path(log.name)))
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
            wait_until(self._has_ended, END_S, f"all processes of {self.name} have exited")
        except TimedOut as exc:
            raise TimedOut(f"{exc}; remaining: {'; '.join(filter(None, map(_doing, pids)))}") from None
        for process in self._spawned:
            process.wait(END_S)
        self._spawned.clear()
        for pipe in (self._wrapper.stdin, self._wrapper.stdout):
            if pipe:
                pipe.close()
        self._wrapper = None

    def _has_ended(self) -> bool:
        self._resume()
        return not self.on

    def enter(self) -> list[str]:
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
        within_s: float = 60.0,
        check: bool = True,
    ) -> str:
        """Run a command on the machine and return its standard output.

        If `check` is true, raise CommandFailedError for a nonzero exit status.
        """
        done = subprocess.run(
            [*self.enter(), *argv],
            env=_environment(env or {}),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=within_s,
            check=False,
        )
        if check and done.returncode != 0:
            raise CommandFailed(self.name, argv, done.returncode, done.stdout + done.stderr)
        return done.stdout

    def spawn(self, *argv: str, log: str, env: Mapping[str, str] | None = None) -> Process:
        """Start a background command that writes its output to the file `log` in the log directory.

        The command is killed when the machine powers off.
        """
        path = self.logs / log
        with path.open("ab") as out:
            entered = subprocess.Popen(
                [*self.enter(), *argv],
                env=_environment(env or {}),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
            )
        return self._keep(Process(entered, path))

    def fork_agent(
        self, arguments: Sequence[str], *, log: str, env: Mapping[str, str], pid_file: str
    ) -> Process:
        """Start a supervisor that forks its agents from a preloaded process and writes their pid to
        `pid_file`.

        Output and lifetime are the same as for `spawn`.
        """
        path = self.logs / log
        entered = Forked(arguments, _environment(env), path, beside=self._init_pid, pid_file=pid_file)
        return self._keep(Process(entered, path))

    def _keep(self, process: Process) -> Process:
        self._spawned = [*(spawned for spawned in self._spawned if spawned.running), process]
        return process

    def end_spawned(self, but: Process) -> None:
        """Stop all background processes that were started on this machine, except for `keep`."""
        for process in self._spawned:
            if process is not but and process.running:
                process.stop()
        self._spawned = [but]

    def path(self, inside: str) -> Path:
        """Translate a path on the machine, such as "/run/kagemusha/agent.sock", to a path on the host."""
        return Path(f"/proc/{self._init_pid}/root{inside}")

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
    return {"PATH": PATH, "LANG": "C.UTF-8", "HOME": "/nonexistent", **extra}


def processes(inside: Path) -> list[int]:
    """Return the host pids of all processes in a PID namespace, given as the target of `/proc/PID/ns/pid`."""
    numbers = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    return [pid for pid in numbers if _namespace(pid) == inside]


def _namespace(pid: int) -> Path | None:
    try:
        return Path(f"/proc/{pid}/ns/pid").readlink()
    except OSError:  # The process has exited, or belongs to another user.
        return None


def _doing(pid: int) -> str:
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
