"""Runs the update program of a pool's rolling change on a worker.

Invariants:
- The program runs at most once per rolling change, even if the agent or the host restarts.
- A program whose exit the agent did not observe counts as failed, unless the host has rebooted since. In that
  case, the reboot is assumed to be part of the update.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from agent.runtime.context import ServiceContext
from agent.services.pools.messages import Errand, Ran
from agent.system.atomic_file import replace_file
from agent.system.blocking import Disk
from agent.system.clock import boot_id
from recovery_kits.contract import CommandFailed

WITHIN_S = 1_800.0
DISK_S = 5.0
MOST = 200  # The maximum length of an error message, in characters.


class RunProgram(Protocol):
    """A callable that runs an external program in the same way as a recovery kit's command."""

    async def __call__(self, *argv: str, env: Mapping[str, str]) -> str:
        """Return the program's output. Raise CommandFailed or OSError."""


class Begun(msgspec.Struct, frozen=True, kw_only=True):
    """The record, stored in the state directory, of the update program that was last started for a pool."""

    roll: int
    boot: str  # The host's boot ID when the program started.
    trouble: str | None = None  # The error message, "" on success, or None if the exit was not observed.

    def ran(self) -> Ran:
        """Return the result of an update program that this agent is not currently running.

        If its exit was not observed, the result is a success after a reboot and a failure otherwise.
        """
        error = self.trouble
        if error is None:
            interrupted = (
                "the agent restarted while the program was running. Check on that node whether it finished."
            )
            error = interrupted if self.boot == boot_id() else ""
        return Ran(roll=self.roll, trouble=error[:MOST])


class Errands:
    """Runs the update programs of rolling changes on this worker and keeps their results."""

    def __init__(self, context: ServiceContext, run_program: RunProgram) -> None:
        self._run_program = run_program
        self._context, self._disk = context, Disk(DISK_S)
        self.ran: dict[str, Ran] = {}  # The most recent result, by pool.

    async def run(self, errand: Errand) -> None:
        """Run an update program at most once per rolling change, and store its outcome in `results`."""
        path = self._context.state_dir / f"errand-{errand.pool}.json"
        try:
            record = await self._disk.do(lambda: _read(path))
            is_new = record is None or record.roll != errand.roll
            if record is None or is_new:
                record = Begun(roll=errand.roll, boot=boot_id())
                await self._write(path, record)
        except (OSError, msgspec.MsgspecError) as error:
            self.ran[errand.pool] = Ran(roll=errand.roll, trouble=f"{path}: {error}"[:MOST])
            return
        if is_new:
            record = msgspec.structs.replace(record, trouble=await self._trouble(errand))
            # If this write fails, the agent's next run treats the exit as unobserved.
            with suppress(OSError):
                await self._write(path, record)
        self.ran[errand.pool] = record.ran()

    async def _write(self, path: Path, begun: Begun) -> None:
        await self._disk.do(lambda: replace_file(path, msgspec.json.encode(begun)))

    async def _trouble(self, errand: Errand) -> str:
        """Run an update program with a timeout. Return the error message, or "" on success."""
        env = {"KAGE_NODE": self._context.me, "KAGE_POOL": errand.pool}
        try:
            async with asyncio.timeout(WITHIN_S):
                await self._run_program(*shlex.split(errand.program), env=env)
        except (CommandFailed, OSError) as error:
            return str(error) or f"the program timed out after {WITHIN_S / 60:g} min"
        return ""


def _read(path: Path) -> Begun | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Begun)
    except FileNotFoundError:
        return None
