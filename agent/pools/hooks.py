"""Runs the update program of a pool's rolling change on a worker.

Invariants:
- The program runs at most once per rolling change, even if the agent or the host restarts.
- A program whose exit the agent did not observe counts as failed, unless the host has rebooted since. In that
  case, the reboot is assumed to be part of the update.
"""

import asyncio
import shlex
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from agent.core.text.output import separate_output
from agent.pools.messages import HookResult, UpdateHook
from agent.runtime.context import ServiceContext
from agent.storage.documents import read_document
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from agent.system.clock import boot_id
from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import CommandFailed
from recovery_kits.sdk.results import split_error

HOOK_TIMEOUT_S = 1_800.0
DISK_TIMEOUT_S = 60.0  # This is generous, because a timeout halts the change with the instance stopped.
MAX_ERROR_CHARS = 200  # The maximum length of an error message, in characters.


class RunProgram(Protocol):
    """A callable that runs an external program in the same way as a recovery kit's command."""

    async def __call__(self, *argv: str, env: Mapping[str, str]) -> str:
        """Return the program's output. Raise CommandFailed or OSError."""


class HookRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The record, stored in the state directory, of the update program that was last started for a pool."""

    roll: int
    boot: str  # The host's boot ID when the program started.
    trouble: str | None = None  # The error message, "" on success, or None if the exit was not observed.
    output: str | None = None  # The program's last lines. Release 0.7.0 has stored them in `trouble`.

    def result(self) -> HookResult:
        """Return the result of an update program that this agent is not currently running.

        If its exit was not observed, the result is a success after a reboot and a failure otherwise.
        """
        error, output = separate_output(self.trouble or "", self.output)
        if self.trouble is None:
            interrupted = (
                "the agent restarted while the update program was running. Check "
                "on that node whether the program finished."
            )
            error = interrupted if self.boot == boot_id() else ""
        return HookResult(roll=self.roll, trouble=error[:MAX_ERROR_CHARS], output=output[:MAX_ERROR_CHARS])


class HookRunner:
    """Runs the update programs of rolling changes on this worker and keeps their results."""

    def __init__(self, context: ServiceContext, run_program: RunProgram) -> None:
        self._run_program = run_program
        self._context, self._disk = context, DiskRunner(DISK_TIMEOUT_S)
        self.results: dict[str, HookResult] = {}  # The most recent result, by pool.

    async def run(self, hook: UpdateHook) -> None:
        """Run an update program at most once per rolling change, and store its outcome in `results`."""
        path = self._context.state_dir / f"errand-{hook.pool}.json"
        try:
            record = await self._disk.run(lambda: _read(path))
            is_new = record is None or record.roll != hook.roll
            if record is None or is_new:
                record = HookRecord(roll=hook.roll, boot=boot_id())
                await self._write(path, record)
        except (OSError, msgspec.MsgspecError) as error:
            trouble = f"{path}: {error}" if isinstance(error, OSError) else str(error)
            self.results[hook.pool] = HookResult(roll=hook.roll, trouble=trouble[:MAX_ERROR_CHARS], output="")
            return
        if is_new:
            trouble, output = await self._execute(hook)
            record = msgspec.structs.replace(record, trouble=trouble, output=output)
            # If this write fails, the agent's next run treats the exit as unobserved.
            with suppress(OSError):
                await self._write(path, record)
        self.results[hook.pool] = record.result()

    async def _write(self, path: Path, record: HookRecord) -> None:
        await self._disk.run(lambda: replace_file(path, msgspec.json.encode(record)))

    async def _execute(self, hook: UpdateHook) -> tuple[str, str]:
        """Run an update program with a timeout. Return its error, or "" on success, and its output."""
        env = {"KAGE_NODE": self._context.me, "KAGE_POOL": hook.pool}
        try:
            async with asyncio.timeout(HOOK_TIMEOUT_S):
                await self._run_program(*shlex.split(hook.program), env=env)
        except (CommandFailed, OSError) as error:
            reason, output = split_error(error)
            return reason or f"the update program timed out after {HOOK_TIMEOUT_S / 60:g} min", output
        return "", ""


def _read(path: Path) -> HookRecord | None:
    return read_document(StoreKind.UPDATE_HOOK, path, HookRecord).content
