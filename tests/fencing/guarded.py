"""A machine with guardians, for the tests of the guard."""

from __future__ import annotations

import os
import select
import signal
from pathlib import Path

from agent.config.model import SelfFence
from agent.fencing.guardian_supervisor import Guard


class Node:
    """A machine that is fenced by a line in a file, and the guardians on it."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.fired = directory / "guard", directory / "fired"
        self.sysrq, self.kernel_log = directory / "sysrq", directory / "kmsg"
        self.sysrq.touch()
        self.kernel_log.touch()
        self.guards: list[Guard] = []
        self._seen = dict[int, int]()  # a handle for each process

    def command(self, word: str = "fired") -> tuple[str, ...]:
        return ("/bin/sh", "-c", f"echo {word} >>{self.fired}")

    def guard(self, setup: SelfFence | None = None) -> Guard:
        setup = setup or SelfFence(command=self.command())
        files = {"sysrq": str(self.sysrq), "kernel_log": str(self.kernel_log)}
        self.guards.append(Guard(self.directory, setup, 100, command_limit_ms=300, **files))
        return self.guards[-1]

    def process(self) -> int:
        """The one guardian's number."""
        (number,) = (each for each in self.processes() if self.lives(each))
        return number

    def processes(self) -> list[int]:
        """Those whose files are there; they are ended with the test."""
        found = []
        for memory in self.directory.glob("*.guardian"):
            number = int.from_bytes(memory.read_bytes()[8:16], "little")
            if number and number not in self._seen:
                try:
                    self._seen[number] = os.pidfd_open(number)
                except ProcessLookupError:
                    continue
            found += [number] if number else []
        return found

    def lives(self, number: int) -> bool:
        return number in self._seen and not select.select([self._seen[number]], [], [], 0)[0]

    def has_fired(self) -> bool:
        return self.fired.exists()

    def told(self) -> list[str]:
        """The kernel log's lines."""
        return self.kernel_log.read_text().splitlines()

    def end(self) -> None:
        self.processes()
        for number, handle in self._seen.items():
            if self.lives(number):
                signal.pidfd_send_signal(handle, signal.SIGKILL)
            os.close(handle)
