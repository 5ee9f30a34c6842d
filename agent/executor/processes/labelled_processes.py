"""Tracks the processes that kits have started without a control group. See `agent.process.labels`.

Invariant: the process table is scanned only after a start, an adoption or the exit of an application's first
process. An idle agent scans nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from agent.core.ids import Tag
from agent.process.labels import find_labelled
from agent.process.runner import Runner

SCAN_DELAY_S = 0.2  # Daemons finish forking meanwhile, and the starts of a failover share one scan.
_SCANS_PER_START = 2  # The second scan follows the next check, and finds processes that were forked late.
# An earlier run of the agent may have started these kits' applications, whose PIDs the kits do not know.
_ADOPTING_KITS = frozenset({"generic", "ocf"})

_log = logging.getLogger(__name__)


class LabelledRun:
    """The runner of one resource's start commands, and the processes that they have left running."""

    def __init__(self, run: Runner, label: int, kind: str) -> None:
        self._run, self.label = run, label
        self.pids = list[int]()
        self.running_commands = 0
        self.scans_due = int(kind in _ADOPTING_KITS)

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run a command with the resource's label. `Runner` describes the arguments and errors."""
        self.running_commands += 1
        try:
            return await self._run(*argv, env=env, log=log, label=self.label)
        finally:
            self.running_commands -= 1
            self.scans_due = _SCANS_PER_START

    def needs_scan(self) -> bool:
        """Return whether `pids` is likely to be out of date."""
        return self.scans_due > 0 or (bool(self.pids) and not Path(f"/proc/{self.pids[0]}").exists())


class LabelScanner:
    """Updates the PIDs of resources in batches, and calls `on_scanned` for each resource."""

    def __init__(self, on_scanned: Callable[[Tag], None]) -> None:
        self._on_scanned = on_scanned
        self._requests = dict[Tag, LabelledRun]()
        self._task: asyncio.Task[None] | None = None

    def request(self, tag: Tag, run: LabelledRun) -> None:
        """Include a resource in the next scan."""
        self._requests[tag] = run
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._scan(), name="process scan")

    def close(self) -> None:
        """Cancel the pending scan."""
        if self._task is not None:
            self._task.cancel()

    async def _scan(self) -> None:
        while self._requests:
            await asyncio.sleep(SCAN_DELAY_S)
            requests, self._requests = self._requests, {}
            try:
                found = await asyncio.to_thread(find_labelled)
            except (OSError, RuntimeError) as error:  # The host has run out of descriptors or threads.
                _log.warning("Cannot list the applications' processes until their next check: %s", error)
                continue
            for tag, run in requests.items():
                if not run.running_commands:  # A start script is not part of the application.
                    run.pids, run.scans_due = found.get(run.label, []), max(run.scans_due - 1, 0)
                    self._on_scanned(tag)
