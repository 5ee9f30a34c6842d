"""Programs of rolling changes, on the worker where they run.

Keeps: each runs once for a change, whatever becomes of the agent or the machine meanwhile. If nobody saw its
end it has failed, unless the machine has started since: then it was to do that.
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
MOST = 200  # characters of a trouble


class RunProgram(Protocol):
    """Runs a program in the same way as a kit's command."""

    async def __call__(self, *argv: str, env: Mapping[str, str]) -> str:
        """Return the program's output. Raise CommandFailed or OSError."""


class Begun(msgspec.Struct, frozen=True, kw_only=True):
    """The program of one pool that began last, as its file in the state directory has it."""

    roll: int
    boot: str  # of the machine, when it began
    trouble: str | None = None  # "": it ended well; None: nobody saw its end

    def ran(self) -> Ran:
        """What became of it, if it doesn't run now."""
        trouble = self.trouble
        if trouble is None:
            was_stopped = "the agent was restarted meanwhile: see on that node whether it has ended"
            trouble = was_stopped if self.boot == boot_id() else ""
        return Ran(roll=self.roll, trouble=trouble[:MOST])


class Errands:
    """Of one worker."""

    def __init__(self, context: ServiceContext, run_program: RunProgram) -> None:
        self._run_program = run_program
        self._context, self._disk = context, Disk(DISK_S)
        self.ran: dict[str, Ran] = {}  # by pool

    async def run(self, errand: Errand) -> None:
        """Return when it has ended; `ran` says how."""
        path = self._context.state_dir / f"errand-{errand.pool}.json"
        try:
            begun = await self._disk.do(lambda: _read(path))
            is_new = begun is None or begun.roll != errand.roll
            if begun is None or is_new:
                begun = Begun(roll=errand.roll, boot=boot_id())
                await self._write(path, begun)
        except (OSError, msgspec.MsgspecError) as error:
            self.ran[errand.pool] = Ran(roll=errand.roll, trouble=f"{path}: {error}"[:MOST])
            return
        if is_new:
            begun = msgspec.structs.replace(begun, trouble=await self._trouble(errand))
            with suppress(OSError):  # an agent that starts later says that nobody saw its end
                await self._write(path, begun)
        self.ran[errand.pool] = begun.ran()

    async def _write(self, path: Path, begun: Begun) -> None:
        await self._disk.do(lambda: replace_file(path, msgspec.json.encode(begun)))

    async def _trouble(self, errand: Errand) -> str:
        """Run its program; what went wrong."""
        env = {"KAGE_NODE": self._context.me, "KAGE_POOL": errand.pool}
        try:
            async with asyncio.timeout(WITHIN_S):
                await self._run_program(*shlex.split(errand.program), env=env)
        except (CommandFailed, OSError) as failed:
            return str(failed) or f"it didn't end within {WITHIN_S / 60:g} min"
        return ""


def _read(path: Path) -> Begun | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Begun)
    except FileNotFoundError:
        return None
