"""The process that stands in for one node's host: `python -m agent.cli.demo.host DIRECTORY LOCK [console]`.

It starts the node's agent and restarts it as systemd would. All processes of the node are its descendants.
The FIFO `power` in the node's directory accepts the commands `on`, `off` and `reboot`.

Invariants:
- When stdin is closed, which happens however the demo exits, the host kills its node and exits.
"""

import os
import select
import shutil
import signal
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

from agent.cli.demo import cleanup
from agent.system.demo_files import POWER_SWITCH
from agent.system.processes.programs import PYTHON_MODULE

_POLL_INTERVAL_S = 0.25
_MAX_FAILURES = 3  # The host gives up after this many consecutive failures of a program.
_STABLE_S = 60.0  # A program that has run for this long starts a new series of failures.


class Host:
    """The programs of one node, which run while the node is powered on."""

    def __init__(self, directory: Path, *, console: bool) -> None:
        self._directory, self._console = directory, console
        self._running: dict[int, tuple[tuple[str, ...], float]] = {}  # PID -> arguments and start time
        self._failures = 0

    def switch(self, command: bytes) -> None:
        """Execute a command of the power switch. A reboot does not start a node that is off."""
        was_on = bool(self._running)
        if command in {b"off", b"reboot"}:
            self._power_off()
        if command == (b"reboot" if was_on else b"on"):
            self._power_on()

    def _power_on(self) -> None:
        """Start the node's programs with a new boot ID."""
        self._start(("agent.mock.hosts.confined_agent", str(self._directory), str(uuid.uuid4())))
        if self._console:
            socket = self._directory / "run-console/agent.sock"
            self._start(("agent.cli.main", "console", "serve", "--agent", str(socket)))

    def _power_off(self) -> None:
        """Kill all processes of the node, and discard the files that do not survive a reboot."""
        cleanup.kill_descendants()
        self._running.clear()
        for name in ("run", "run-console"):
            with suppress(FileNotFoundError):
                shutil.rmtree(self._directory / name)

    def restart_exited(self) -> None:
        """Reap exited processes and restart the node's programs. Exit if one of them keeps failing."""
        while self._running and (exited := os.waitpid(-1, os.WNOHANG))[0]:
            pid, status = exited
            if pid in self._running:
                arguments, started_at = self._running.pop(pid)
                is_early = time.monotonic() - started_at < _STABLE_S
                has_failed = os.waitstatus_to_exitcode(status) > 0
                self._failures = self._failures + 1 if has_failed and is_early else 0
                if self._failures == _MAX_FAILURES:
                    sys.exit(1)
                self._start(arguments)

    def _start(self, arguments: tuple[str, ...]) -> None:
        argv = (*PYTHON_MODULE, *arguments)
        self._running[os.posix_spawn(argv[0], argv, os.environ)] = (arguments, time.monotonic())


def main(directory: Path, lock: int, *, console: bool) -> None:
    """Execute the commands of the power switch until the demo exits, and then clean up."""
    host = Host(directory, console=console)
    os.set_inheritable(lock, False)
    wakeup, signals = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(signals)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # The signal ends the loop through `wakeup`.
    try:
        cleanup.adopt_orphans()
        switch = os.open(directory / POWER_SWITCH, os.O_RDWR)  # As a writer too, it never reads end-of-file.
        while set(ready := select.select([0, wakeup, switch], [], [], _POLL_INTERVAL_S)[0]) <= {switch}:
            for command in os.read(switch, 4_096).split() if ready else ():
                host.switch(command)
            host.restart_exited()
    finally:
        cleanup.kill_descendants()
        cleanup.release_directory(directory.parent, lock)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), console="console" in sys.argv[3:])
