"""A harness for tests that run real guardian processes without resetting the host."""

import os
import select
import signal
from pathlib import Path

from agent.config.model import SelfFence
from agent.fencing.guardian_supervisor import GuardianSupervisor
from agent.system import syscalls


class Node:
    """A test node and its guardian processes. Self-fencing only writes to files in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.fired = directory / "guard", directory / "fired"
        self.sysrq, self.kernel_log = directory / "sysrq", directory / "kmsg"
        self.sysrq.touch()
        self.kernel_log.touch()
        self.guards: list[GuardianSupervisor] = []
        self._pidfds = dict[int, int]()  # pid -> pidfd

    def command(self, word: str = "fired") -> tuple[str, ...]:
        return ("/bin/sh", "-c", f"echo {word} >>{self.fired}")

    def guard(self, setup: SelfFence | None = None) -> GuardianSupervisor:
        setup = setup or SelfFence(command=self.command())
        files = {"sysrq": str(self.sysrq), "kernel_log": str(self.kernel_log)}
        self.guards.append(GuardianSupervisor(self.directory, setup, 100, command_timeout_ms=300, **files))
        return self.guards[-1]

    def guardian_pid(self) -> int:
        """Return the PID of the only running guardian."""
        (pid,) = (candidate for candidate in self.guardian_pids() if self.is_running(candidate))
        return pid

    def guardian_pids(self) -> list[int]:
        """Return the PIDs in the guardians' shared files, and track those processes so that `close` can kill
        them.
        """
        found = []
        for shared_file in self.directory.glob("*.guardian"):
            pid = int.from_bytes(shared_file.read_bytes()[8:16], "little")
            if pid and pid not in self._pidfds:
                try:
                    self._pidfds[pid] = syscalls.pidfd_open(pid)
                except ProcessLookupError:
                    continue
            found += [pid] if pid else []
        return found

    def is_running(self, pid: int) -> bool:
        return pid in self._pidfds and not select.select([self._pidfds[pid]], [], [], 0)[0]

    def has_fired(self) -> bool:
        return self.fired.exists()

    def kernel_log_lines(self) -> list[str]:
        """Return the lines of the fake kernel log."""
        return self.kernel_log.read_text().splitlines()

    def close(self) -> None:
        self.guardian_pids()
        for pid, pidfd in self._pidfds.items():
            if self.is_running(pid):
                syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
