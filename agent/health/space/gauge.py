"""Measures the filesystems of this host.

Invariants:
- The agent's process never accesses a protected filesystem, because a hung call would keep it mounted. A
  child process does that, and is killed at its timeout or as soon as the resource is to be stopped.
- A filesystem that does not respond hides no other one, and is tried less and less often.
"""

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from pathlib import Path

from agent.system.blocking import DiskRunner
from agent.system.files.free_space import STAT_FORMAT, Space, measure_space, parse_stat
from recovery_kits.contract import CommandFailed
from recovery_kits.filesystem.mounts import Mount, is_below, read_mounts

# The demo and the tests set this variable, because their nodes only borrow the disks of their host. No system
# disk is then measured, nor any filesystem whose MAJOR:MINOR is among the words of its value.
BORROWED_DEVICES = "KAGE_BORROWED_DEVICES"
TIMEOUT_S = 5.0
STOP_POLL_S = 0.1
MAX_SKIPPED_ROUNDS = 20

_log = logging.getLogger(__name__)


class Gauge:
    """Reads the mount table and the free space without blocking the event loop."""

    def __init__(self, run_program: Callable[..., Awaitable[str]], state_dir: Path) -> None:
        self._run_program = run_program
        borrowed = os.environ.get(BORROWED_DEVICES)
        self._borrowed = (borrowed or "").split()
        self.system_paths = ["/", "/var", "/var/log", str(state_dir)] if borrowed is None else []
        self._table_reader = DiskRunner(TIMEOUT_S)
        self._system_readers = defaultdict[str, DiskRunner](partial(DiskRunner, TIMEOUT_S))
        self._backoffs = dict[str, tuple[int, int]]()  # By mount point: the rounds to skip, and those left.

    async def list_mounts(self) -> list[Mount]:
        """Return the mount table without the borrowed devices. May raise OSError or ValueError."""
        mounts = await self._table_reader.run(read_mounts)
        return [mount for mount in mounts if mount.device_number not in self._borrowed]

    async def locate(self, path: str, mounts: Collection[Mount], protected: Collection[str]) -> Mount | None:
        """Return the mount that holds a system directory, unless that is below a `protected` mount point."""
        if any(is_below(path, root) for root in protected):
            return None
        real = await self._system_readers[path].run(partial(os.path.realpath, path))
        if any(is_below(real, root) for root in protected):
            return None
        covering = [mount for mount in mounts if mount.covers(real)]
        return max(reversed(covering), key=lambda mount: len(mount.mount_point), default=None)

    async def measure_system(self, point: str) -> Space | None:
        """Measure a system disk, or return None if it does not respond."""
        try:
            return await self._system_readers[point].run(partial(measure_space, point))
        except OSError as error:  # The runner starts no further thread while one hangs.
            _log.debug("Cannot measure the free space of %s: %s", point, error)
            return None

    async def measure_protected(self, point: str, is_in_service: Callable[[], bool]) -> Space | None:
        """Measure a protected filesystem, or return None if it does not respond or leaves service."""
        backoff, left = self._backoffs.get(point, (0, 0))
        if left:
            self._backoffs[point] = (backoff, left - 1)
            return None
        try:
            space = await self._run_stat(point, is_in_service)
        except (CommandFailed, OSError, ValueError) as error:
            if not backoff:
                _log.info("Cannot measure the free space of %s: %s", point, str(error) or "timed out")
            backoff = min(2 * backoff or 1, MAX_SKIPPED_ROUNDS)
            self._backoffs[point] = (backoff, backoff)
            return None
        self._backoffs.pop(point, None)
        return space

    async def _run_stat(self, point: str, is_in_service: Callable[[], bool]) -> Space | None:
        if not is_in_service():
            return None
        command = ("stat", "--file-system", f"--format={STAT_FORMAT}", "--", point)
        stat = asyncio.ensure_future(self._run_program(*command, env={}))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not stat.done() and is_in_service():
                    await asyncio.wait([stat], timeout=STOP_POLL_S)
        finally:
            stat.cancel()
        if not stat.done():
            return None
        output = stat.result()
        # After an unmount, the figures would be those of the disk that holds the mount point.
        return parse_stat(output) if is_in_service() else None
