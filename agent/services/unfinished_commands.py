"""Reports a `kage protect` or `kage unprotect` that has left its journal on this node and no longer runs.

Such a command may have stopped units that the cluster does not manage, so no resource shows the outage.
A running command holds a lock on the directory of its journal.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

import msgspec

from agent.core.effects import Kind
from agent.core.ids import HierarchyId
from agent.core.phrases import message
from agent.decoding import decode_json
from agent.runtime.context import ServiceContext
from agent.services.hosts import removal
from agent.services.hosts.record import move_journal_path
from agent.system.blocking import DiskRunner
from agent.system.instance_lock import is_locked

INTERVAL_S = 10.0  # A journal must be found twice in a row, because systemd repeats a command that is killed.
DISK_TIMEOUT_S = 5.0


class _Journal(msgspec.Struct, frozen=True):
    """The part of the journal of `kage protect` that says how to resume it."""

    command: str


class UnfinishedCommands:
    """Keeps a condition for each hierarchy whose command must be repeated on this node."""

    def __init__(self, context: ServiceContext) -> None:
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)
        self._found = dict[str, str]()

    async def run(self) -> None:
        """Check the journals until cancelled."""
        while True:
            with suppress(OSError):  # The conditions stay as they are. The store check reports the disk.
                await self.check()
            await asyncio.sleep(INTERVAL_S)

    async def check(self) -> None:
        """Read the journals once, and update the conditions. Raise OSError if the disk fails."""
        context = self._context
        configured = {spec.name for spec in context.config.cluster.hierarchies}
        found = await self._disk.run(lambda: _find_commands(context.state_dir, configured))
        for name in self._found.keys() - found.keys():
            text = message("command-resumed", name=name, node=context.me)
            context.conditions.clear(Kind.COMMAND_UNFINISHED, name, text)
        for name in found.keys() & self._found.keys():
            text = message("command-unfinished", name=name, node=context.me, command=found[name])
            hierarchy = HierarchyId(name) if name in configured else None
            context.conditions.set(Kind.COMMAND_UNFINISHED, name, text, hierarchy=hierarchy)
        self._found = found


def _find_commands(state_dir: Path, configured: Container[str]) -> dict[str, str]:
    """Return the command that finishes each abandoned journal, by the name of its hierarchy."""
    found = dict[str, str]()
    # Before its commit, `unprotect` acts only through the agents, and a rollback leaves its file behind.
    for path in (state_dir / removal.DIRECTORY).glob("*.json"):
        if path.stem not in configured and not is_locked(path.parent):
            found[path.stem] = shlex.join(["kage", "unprotect", path.stem])
    pattern = move_journal_path(state_dir, "*")
    for path in pattern.parent.glob(pattern.name):
        if not is_locked(path.parent):
            try:
                found[path.stem] = decode_json(path.read_bytes(), type=_Journal).command
            except msgspec.DecodeError:
                found[path.stem] = "kage protect …"  # The command explains how to repair its journal.
    return found
