"""A virtual machine (guest) for tests, with the same interface as `tests.machines.machine.Machine` where
possible.

Invariants:
- A power cut loses the guest's memory, and those unflushed disk writes that `keep` rejects.
- Only /dev/vda and the second disk, which is mounted on /mnt/disk, survive a power cut.
"""

import os
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from tests.lab import disk, image, kernels, qemu
from tests.lab.channel import Channel, GuestUnresponsiveError, Message, listen
from tests.lab.disk import Disk, KeepPolicy
from tests.machines.machine import CommandFailedError, Machine, Process, wait_until

STATE_MB = 64
BUSYBOX = "/run/busybox"
BOOT_TIMEOUT_S = 120.0  # A boot takes five seconds on an idle host.
RESPONSE_MARGIN_S = 20.0  # Added to a command's own timeout, because an emulated guest responds slowly.
STOP_TIMEOUT_S = 20.0
GUEST_POLL_INTERVAL_S = 0.5
# A panic, with the lines before it, which give its cause.
_PANIC = re.compile(rb"(?m)(^.*\n){0,10}^.*Kernel panic - .*")


class GuestPanicError(Exception):
    """The kernel of a guest has panicked. No test expects that, so none may mistake it for a reset."""


def poll_until(condition: Callable[[], object], timeout_s: float, description: str) -> None:
    """Poll a condition that queries a guest, at a long interval because each query slows an emulated
    guest.
    """
    wait_until(condition, timeout_s, description, GUEST_POLL_INTERVAL_S)


class GuestProcess:
    """A background process in a guest. Its output is forwarded to a log file on the host."""

    def __init__(self, guest: Guest, pid: int, log: Path) -> None:
        self.pid, self.log = pid, log
        log.touch()
        self._guest = guest
        self._code: int | None = None
        self._exited = threading.Event()

    @property
    def running(self) -> bool:
        """Return whether the process is still running."""
        return not self._exited.is_set()

    @property
    def output(self) -> str:
        """Return the process's output so far, without an incomplete last line."""
        text = self.log.read_text()
        return text[: text.rfind("\n") + 1]

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process. Do nothing if it has exited."""
        if self.running:
            self._guest.run("kill", f"-{number.value}", str(self.pid), check=False)

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the process to exit, and return its exit code, or None if the guest was powered off first.

        Raise subprocess.TimeoutExpired after `timeout_s` seconds.
        """
        if not self._exited.wait(timeout_s):
            raise subprocess.TimeoutExpired(str(self.pid), timeout_s)
        return self._code

    def stop(self, timeout_s: float = 20.0) -> None:
        """Send SIGTERM, then SIGKILL if the process has not exited within `timeout_s` seconds."""
        self.send(signal.SIGTERM)
        try:
            self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            self.wait(timeout_s)

    def append_output(self, text: str) -> None:
        """Append output that was received from the guest to the process's log file."""
        with self.log.open("a") as log:
            log.write(text)

    def mark_exited(self, code: int | None) -> None:
        """Record that the process has exited with `code`, or with None because the guest was powered off."""
        self._code = code
        self._exited.set()


class Guest:
    """A virtual machine emulated by QEMU. It is powered off until `boot` is called."""

    user = 0  # The uid that owns the guest's tap devices.
    # The SUITE/PACKAGE of the kernel for the next emulated boot, or "" for the lab's usual kernel.
    kernel_package = os.environ.get("KAGE_KERNEL", "")
    _kernel: kernels.Kernel | None = None
    _console_offset = 0  # The size of the console log before the current boot.

    def __init__(self, name: str, vpc: Machine, directory: Path, disk_mb: int) -> None:
        """Create the guest's two disks in `directory`, which also holds its sockets. File names start with
        `name`.
        """
        self.name, self.logs = name, vpc.logs
        self._vpc, self._directory = vpc, directory
        self.data = Disk(directory / f"{name}.data.img", disk_mb)
        self.state = Disk(directory / f"{name}.state.img", STATE_MB)
        subprocess.run(["mke2fs", "-q", "-t", "ext4", str(self.state.image)], check=True, timeout=60)
        self._spawned: dict[int, GuestProcess] = {}
        self._up = threading.Event()
        self._process: Process | None = None
        # Serves the root filesystem (QEMU) or the disks (User-Mode Linux).
        self._server: Process | None = None
        self._channel: Channel | None = None
        self._monitor: qemu.Monitor | None = None

    @property
    def console(self) -> Path:
        """Return the path of the log file with the guest's kernel console output."""
        return self.logs / f"{self.name}.console.log"

    # Power

    @property
    def on(self) -> bool:
        """Return whether the guest is powered on. This becomes false soon after its kernel reboots or
        halts. Raise GuestPanicError if it has panicked.
        """
        if self._is_running():
            return True
        self._require_no_panic()
        return False

    def _is_running(self) -> bool:
        return self._process is not None and self._process.running

    def _require_no_panic(self) -> None:
        log = self.console.read_bytes() if self._process and self.console.exists() else b""
        if panic := _PANIC.search(log, self._console_offset):
            raise GuestPanicError(f"{self.name} has panicked:\n{panic[0].decode(errors='replace')}")

    def boot(self, cards: tuple[qemu.Card, ...]) -> None:
        """Power on with the given network cards, without waiting for the boot to finish."""
        assert not self.on, f"{self.name} is on"
        self.power_cut()  # Clean up the host-side processes and sockets in case the guest reset itself.
        self._up.clear()
        disks = {"data": self._path("data.sock"), "state": self._path("state.sock")}
        sockets = qemu.Sockets(self._path("root"), self._path("control"), self._path("monitor"), disks)
        self.data.plug_in(disks["data"])
        self.state.plug_in(disks["state"])
        sockets.root.unlink(missing_ok=True)
        self._server = self._vpc.spawn(*qemu.virtiofsd_argv(sockets.root), log=f"{self.name}.virtiofsd.log")
        wait_until(sockets.root.exists, 20, f"{self.name}: virtiofsd listens")
        self._kernel = kernels.prepare(self.kernel_package) if self.kernel_package else None
        boot = self._kernel.directory if self._kernel else image.BUILD
        argv = qemu.qemu_argv(self.name, sockets, cards, self.console, boot)
        with listen(sockets.control) as control, listen(sockets.monitor) as monitor:
            self._process = self._vpc.spawn(*argv, log=f"{self.name}.qemu.log")
            self._channel = Channel(self.name, control, self._on_message)
            self._monitor = qemu.Monitor(monitor)

    def wait_up(self, timeout_s: float = BOOT_TIMEOUT_S) -> None:
        """Wait until the guest accepts commands.

        Raise WaitTimeoutError on timeout, or GuestUnresponsiveError if the guest powers off while it boots.
        """
        wait_until(lambda: self._up.is_set() or not self.on, timeout_s, f"{self.name} is up")
        if not self.on:
            logs = sorted(self.logs.glob(f"{self.name}.*.log"))
            tails = [log.read_text(errors="replace")[-2000:] for log in logs]
            raise GuestUnresponsiveError("\n".join([f"{self.name} powered off during boot", *tails]))
        if self._kernel is not None:
            self.run("ln", "-sf", str(self._kernel.modules), "/usr/lib/modules")

    def power_cut(self, keep: KeepPolicy = disk.nothing) -> None:
        """Kill the guest, wait for it to exit, and roll back the unflushed disk writes that `keep` rejects.

        A guest that is already off keeps all its writes.
        """
        keep = keep if self._is_running() else disk.everything
        if self._process is not None:
            self._send(signal.SIGKILL)
            wait_until(self._has_exited, STOP_TIMEOUT_S, f"{self.name} has exited")
        if self._server is not None:
            self._server.send(signal.SIGKILL)  # On SIGTERM, qemu-storage-daemon would flush the disks.
            self._server.wait(STOP_TIMEOUT_S)
        for connection in (self._channel, self._monitor):
            if connection is not None:
                connection.close()
        self._process = self._server = self._channel = self._monitor = None
        self.data.unplug(keep)
        self.state.unplug(keep)
        for process in self._spawned.values():
            process.mark_exited(None)
        self._spawned.clear()

    def _send(self, number: signal.Signals) -> None:
        """Send a signal to the host process that runs the guest."""
        assert self._process
        self._process.send(number)

    def power_off(self) -> None:
        """Cut the power, which loses all unflushed disk writes."""
        self.power_cut()

    def everything(self) -> list[int]:
        """Return an empty list of host pids, because the guest's hypervisor process belongs to the VPC
        machine.
        """
        return []

    def restart(self) -> None:
        """Reboot the guest's kernel immediately, without a sync, and wait until the guest is off.

        The guest stays off until the next call to `boot`.
        """
        self.spawn(BUSYBOX, "reboot", "-f", log=f"{self.name}.reboot.log")
        wait_until(lambda: not self.on, STOP_TIMEOUT_S, f"{self.name} is off")

    def freeze(self) -> None:
        """Pause the guest with SIGSTOP, as a hypervisor would."""
        self._send(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume a frozen guest. Its clocks have advanced during the pause."""
        assert self._process
        self._send(signal.SIGCONT)
        self._process.resume()

    def set_carrier(self, device: str, *, up: bool) -> None:
        """Set the link state of a network card, as if its cable were plugged in or pulled."""
        assert self._monitor
        self._monitor.set_link(device, up=up)

    def _has_exited(self) -> bool:
        assert self._process
        self._process.resume()
        return not self._is_running()

    # Commands and files

    def run(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        stdin: str = "",
        timeout_s: float = 60.0,
        check: bool = True,
    ) -> str:
        """Run a command in the guest and return its standard output.

        If `check` is true, raise CommandFailedError for a nonzero exit status. After `timeout_s` seconds,
        kill the command and raise subprocess.TimeoutExpired, even if the command is blocked in the kernel.
        Raise GuestUnresponsiveError if the guest itself hangs.
        """
        request = {"argv": argv, "env": dict(env or {}), "stdin": stdin, "within_s": timeout_s}
        done = self._request("run", timeout_s + RESPONSE_MARGIN_S, **request)
        if done["code"] is None:
            raise subprocess.TimeoutExpired(argv, timeout_s, done["out"], done["err"])
        if check and done["code"] != 0:
            raise CommandFailedError(self.name, argv, done["code"], done["out"] + done["err"])
        output: str = done["out"]
        return output

    def shell(self, text: str, timeout_s: float = 60.0) -> str:
        """Run a bash script in the guest and return its standard output. The script stops at the first
        failure.
        """
        return self.run("bash", "-euc", text, timeout_s=timeout_s)

    def spawn(self, *argv: str, log: str, env: Mapping[str, str] | None = None) -> GuestProcess:
        """Start a background command in the guest, with its output in the file `log` in the host's log
        directory.
        """
        response = self._request("spawn", RESPONSE_MARGIN_S, argv=argv, env=dict(env or {}), log=log)
        if "error" in response:
            raise CommandFailedError(self.name, argv, 127, response["error"])
        return self._spawned[response["pid"]]

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Atomically write a file in the guest, and create its parent directories if necessary."""
        script = 'mkdir -p "${1%/*}"; cat >"$1.new"; chmod "$2" "$1.new"; mv "$1.new" "$1"'
        self.run("sh", "-ec", script, "write", path, f"{mode:o}", stdin=text)

    def read(self, path: str) -> str:
        """Return the contents of a file in the guest."""
        return self.run("cat", path)

    def http(self, socket: str, method: str, target: str, body: str | None, timeout_s: float) -> Message:
        """Send an HTTP request to a Unix socket in the guest.

        Return {"status": …, "text": …}, or {"error": …} with the name of the exception.
        """
        request = {"socket": socket, "method": method, "target": target, "body": body, "within_s": timeout_s}
        return self._request("http", timeout_s + RESPONSE_MARGIN_S, **request)

    def _request(self, action: str, timeout_s: float, **fields: Any) -> Message:
        if self._channel is None:
            raise GuestUnresponsiveError(f"{self.name} is off")
        try:
            return self._channel.request(action, timeout_s, **fields)
        except GuestUnresponsiveError:
            self._require_no_panic()
            raise

    def _on_message(self, message: Message) -> None:
        match message:
            case {"up": _}:
                self._up.set()
            case {"began": pid, "log": log}:
                self._spawned[pid] = GuestProcess(self, pid, self.logs / log)
            case {"output": pid, "text": text}:
                self._spawned[pid].append_output(text)
            case {"ended": pid, "code": code}:
                self._spawned[pid].mark_exited(code)

    def _path(self, name: str) -> Path:
        return self._directory / f"{self.name}.{name}"
