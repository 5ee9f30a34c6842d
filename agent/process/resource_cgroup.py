"""A resource's control group: the processes of the application that its kit has started.

Keeps:
- a command is in the group before it runs, so whatever it leaves behind is, however often that forks;
- nobody outside is signalled: a process is held by its handle when the group is asked whether it is in it;
- a group that can't be made or entered keeps no application from starting: it then runs beside the others'
  (app_cgroup.py).
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from agent.process.runner import Runner
from recovery_kits.contract import KitError

END_WITHIN_S = 2.0  # after SIGTERM, and again after SIGKILL
_POLL_S = 0.01
_EMPTY_LINKS = 2  # of a folder without folders


class ControlGroup:
    """A folder of cgroup v2."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def processes(self) -> list[int]:
        """Those in it, and in groups that the application has made below it."""
        found, folders = list[int](), [str(self._folder)]
        for folder in folders:  # asked after each check: so without Path, and no listing where none is needed
            with suppress(OSError):  # the application has taken that group away
                with open(f"{folder}/cgroup.procs", "rb") as procs:  # noqa: PTH123 (as above)
                    found += map(int, procs.read().split())
                if os.stat(folder).st_nlink > _EMPTY_LINKS:  # noqa: PTH116
                    folders += [each.path for each in os.scandir(folder) if each.is_dir()]
        return found

    def cpu_s(self) -> float | None:
        """The processor time that all that ran in it has taken; None where nobody can tell."""
        try:
            lines = (self._folder / "cpu.stat").read_text().splitlines()
        except OSError:
            return None
        used = next((line.split()[1] for line in lines if line.startswith("usage_usec ")), None)
        return None if used is None else int(used) / 1e6

    def memory(self) -> tuple[int, int | None]:
        """The bytes that its processes have for themselves, and the most that they may have, if there is one.

        Caches of files, which the kernel takes back, don't count.
        """
        most = ""
        with suppress(OSError):  # the memory controller may be off
            most = (self._folder / "memory.max").read_text().strip()
        return sum(map(_own_bytes, self.processes())), int(most) if most.isdigit() else None


class ResourceGroup(ControlGroup):
    """The `Group` of the kit contract: the folder `tag` below the applications' group, of cgroup v2."""

    def __init__(self, apps: Path, tag: str, run: Runner) -> None:
        super().__init__(apps / f"{tag}.resource")
        self._tag, self._run = tag, run

    async def run(
        self,
        *argv: str,
        env: Mapping[str, str] | None = None,
        log: Callable[[str], None] | None = None,
    ) -> str:
        """Run a command in it; otherwise as `Runner`."""
        return await self._run(*argv, env=env, log=log, group=self._folder)

    def is_empty(self) -> bool:
        """Does nothing run in it?"""
        return not self.processes()

    async def end(self) -> tuple[str, ...]:
        """End all that is in it; see the contract."""
        ended = dict[int, str]()
        for number in (signal.SIGTERM, signal.SIGKILL):
            until = time.monotonic() + END_WITHIN_S
            ended |= self._signal(number)
            while not self.is_empty():
                if time.monotonic() >= until:
                    break
                await asyncio.sleep(_POLL_S)
                if number is signal.SIGKILL:  # also those that were born meanwhile
                    ended |= self._signal(number)
        if left := self.processes():
            raise KitError(self._tag, "remove", f"{', '.join(map(_name, left))} can't be killed")
        return tuple(ended.values())

    def _signal(self, number: signal.Signals) -> dict[int, str]:
        """Signal each process once; who they are."""
        with ExitStack() as handles:
            held = dict[int, int]()
            for pid in self.processes():
                with suppress(ProcessLookupError):
                    held[pid] = os.pidfd_open(pid)
                    handles.callback(os.close, held[pid])
            members = [pid for pid in self.processes() if pid in held]  # the number may be another's by now
            names = {pid: _name(pid) for pid in members}
            for pid in members:
                with suppress(ProcessLookupError):
                    signal.pidfd_send_signal(held[pid], number)
            return names


def _own_bytes(pid: int) -> int:
    with suppress(OSError):  # it has ended
        # As bytes: the process's name may have been cut amid a character.
        for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
            if line.startswith(b"RssAnon:"):
                return int(line.split()[1]) << 10
    return 0


def _name(pid: int) -> str:
    """`nginx (pid 4711)`."""
    with suppress(OSError):
        return f"{Path(f'/proc/{pid}/comm').read_text().strip()} (pid {pid})"
    return f"pid {pid}"
