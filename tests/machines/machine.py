"""A machine: its own network, mounts, process numbers, System V memory and hostname, under an init process.

Invariants:
- killing init is a power cut: the kernel ends every process of the machine, and its mounts and
  links go with them;
- every machine nests in one outer machine (the VPC), whose init lives as long as the pipe on its
  standard input: when this program ends in any way, `kill -9` included, everything is gone;
- only `disk` and what is outside /run, /mnt and /tmp is shared with the host's file system.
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
# reboot(2) in a process namespace ends just that; in the first one (its number: linux/nsfs.h) this refuses.
# perl starts in a tenth of python's time, which counts where this stands in for the kernel's reboot.
_REBOOT = {"x86_64": 169, "aarch64": 142}[platform.machine()]
_CUT = f"""
$here = readlink("/proc/self/ns/pid");
die "this is no test's machine" if !$here || $here eq "pid:[{0xEFFFFFFC}]";
syscall({_REBOOT}, 0xfee1dead, 0x28121969, 0x01234567, 0);
"""
CUT_MY_POWER = ("/usr/bin/perl", "-e", _CUT)
END_S = 60.0  # for what takes a moment on a machine that isn't busy
_NAMESPACES = ("--net", "--uts", "--ipc", "--mount", "--pid")
_SHARED = ("/run", "/mnt")  # where each machine has a file system of its own

# $1: hostname; $2: the directory that outlives a power cut, "" for none.
_INIT = f"""
set -e
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /mnt
mkdir /mnt/disk /mnt/DIR1 /mnt/DIR2
[ -z "$2" ] || mount --bind "$2" /mnt/disk
{COVER}
cat /proc/sys/kernel/random/uuid >/run/boot_id # else a power cut would look like a restart of the agent
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
rm /run/boot_id
hostname "$1"
ip link set lo up
echo ready
# Until standard input ends; a parent that ignores CHLD has its dead children reaped by the kernel.
exec env --ignore-signal=CHLD cat >/dev/null
"""


class CommandFailed(Exception):
    """A command on a machine ended badly; reads `db-01: ip link: exit 1: no such device`."""

    def __init__(self, machine: str, argv: Sequence[str], code: int, output: str) -> None:
        super().__init__(f"{machine}: {' '.join(argv)}: exit {code}: {output.strip()}")
        self.code, self.output = code, output


class TimedOut(Exception):
    """A condition didn't come true in time."""


def wait_until(condition: Callable[[], object], within_s: float, what: str, every_s: float = 0.02) -> None:
    """Return once `condition()` is true; raises TimedOut, naming `what`, after `within_s` seconds."""
    end = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > end:
            raise TimedOut(f"not within {within_s} s: {what}")
        time.sleep(every_s)


class Process:
    """A program spawned on a machine; its output goes to a file."""

    def __init__(self, entered: subprocess.Popen[bytes] | Forked, log: Path) -> None:
        self._entered, self.log = entered, log  # nsenter, which waits for the program itself

    @property
    def running(self) -> bool:
        """Whether it still runs."""
        return self._entered.poll() is None

    def send(self, number: signal.Signals) -> None:
        """Send the program a signal; none if it has ended."""
        for pid in children(self.entered_pid):
            _kill(pid, number)

    @property
    def entered_pid(self) -> int:
        """The host's number of nsenter, the program's parent."""
        return self._entered.waiter_pid if isinstance(self._entered, Forked) else self._entered.pid

    def resume(self) -> None:
        """Let nsenter go on: it stops itself when it sees its program stopped."""
        if self.running:
            _kill(self.entered_pid, signal.SIGCONT)

    def wait(self, within_s: float) -> int:
        """Its exit code; raises subprocess.TimeoutExpired."""
        return self._entered.wait(within_s)

    def stop(self, within_s: float = 5.0) -> None:
        """TERM, and KILL if that doesn't end it within `within_s` seconds."""
        self.send(signal.SIGTERM)
        try:
            self.wait(within_s)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            self.wait(END_S)


class Machine:
    """One machine, off until `boot`. `inside` is the machine it nests in; None for the outer one."""

    def __init__(
        self, name: str, logs: Path, inside: Machine | None = None, disk: Path | None = None
    ) -> None:
        self.name, self.logs, self.inside, self.disk = name, logs, inside, disk
        self._wrapper: subprocess.Popen[bytes] | None = None
        self._init_pid = 0  # as the host counts
        self._spawned: list[Process] = []

    @property
    def on(self) -> bool:
        """Whether its init lives."""
        return self._wrapper is not None and self._wrapper.poll() is None

    def boot(self) -> None:
        """Power on: an empty /run and /mnt, the disk at /mnt/disk, `lo` up, no links yet."""
        assert not self.on, f"{self.name} is on"
        for path in _SHARED:
            assert not PROJECT.is_relative_to(path), f"the project lies under {path}, which machines hide"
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
        """Cut the power: every process is dead when this returns. Nothing happens if it is off."""
        if self._wrapper is None:
            return
        doomed = self.everything()
        if self._wrapper.poll() is None:
            _kill(self._init_pid, signal.SIGKILL)
        # The dead are reaped by their nsenter, which stopped itself if the machine was frozen. One that waits
        # for the host's disk ends when that has answered.
        try:
            wait_until(self._has_ended, END_S, f"{self.name}: its processes ended")
        except TimedOut as exc:
            raise TimedOut(f"{exc}; left: {'; '.join(filter(None, map(_doing, doomed)))}") from None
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
        """The start of a command line that runs the rest on this machine."""
        user = ["--user", "--preserve-credentials"] if os.geteuid() != 0 else []
        target = ["--target", str(self._init_pid)]
        return ["nsenter", *target, *user, *_NAMESPACES, f"--wdns={PROJECT}", "--"]

    def pid_in_outer(self) -> int:
        """Init's process number as the machine around this one counts."""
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
        """Run a command to its end; its standard output. Raises CommandFailed unless it exits with 0."""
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
        """Start a command; its output goes to `<log>` in the log directory. It ends with the machine."""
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
        """As `spawn` of a supervisor whose agents are forked; it writes their numbers into `pid_file`."""
        path = self.logs / log
        entered = Forked(arguments, _environment(env), path, beside=self._init_pid, pid_file=pid_file)
        return self._keep(Process(entered, path))

    def _keep(self, process: Process) -> Process:
        self._spawned = [*(each for each in self._spawned if each.running), process]
        return process

    def end_spawned(self, but: Process) -> None:
        """End what was spawned here, but for one."""
        for each in self._spawned:
            if each is not but and each.running:
                each.stop()
        self._spawned = [but]

    def path(self, inside: str) -> Path:
        """Where the host sees the machine's file `inside`, e.g. "/run/kagemusha/agent.sock"."""
        return Path(f"/proc/{self._init_pid}/root{inside}")

    def processes(self) -> list[int]:
        """The host's numbers of all its processes but init's."""
        mine = _namespace(self._init_pid)  # None: it has just cut its own power
        return [pid for pid in processes(mine) if pid != self._init_pid] if mine else []

    def everything(self) -> list[int]:
        """The host's numbers of its processes and init's; none if it is off."""
        return [self._init_pid, *self.processes()] if self.on else []

    def freeze(self) -> None:
        """Stop every process, as a hypervisor that pauses the guest does."""
        frozen: set[int] = set()
        while new := set(self.processes()) - frozen:  # until none was forked meanwhile
            for pid in new:
                _kill(pid, signal.SIGSTOP)
            frozen |= new

    def thaw(self) -> None:
        """Let them go on."""
        for pid in self.processes():
            _kill(pid, signal.SIGCONT)
        self._resume()

    def _resume(self) -> None:
        for process in self._spawned:
            process.resume()


def _environment(extra: Mapping[str, str]) -> dict[str, str]:
    return {"PATH": PATH, "LANG": "C.UTF-8", "HOME": "/nonexistent", **extra}


def processes(inside: Path) -> list[int]:
    """The host's numbers of all processes in the PID namespace to which `/proc/PID/ns/pid` leads."""
    numbers = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    return [pid for pid in numbers if _namespace(pid) == inside]


def _namespace(pid: int) -> Path | None:
    try:
        return Path(f"/proc/{pid}/ns/pid").readlink()
    except OSError:  # ended meanwhile, or another user's
        return None


def _doing(pid: int) -> str:
    """What a process is, its state and where in the kernel it waits; "" if it is gone."""
    try:
        stat, where = (Path(f"/proc/{pid}/{name}").read_text() for name in ("stat", "wchan"))
    except OSError:
        return ""
    return f"{' '.join(stat.split()[:3])} in {where}"


def children(pid: int) -> list[int]:
    """The host's numbers of a process's children; none if it is gone."""
    try:
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except (FileNotFoundError, ProcessLookupError):
        return []


def _kill(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return  # it has ended


def _tail(path: Path) -> str:
    return "\n".join(path.read_text(errors="replace").splitlines()[-20:])
