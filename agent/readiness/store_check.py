"""Proves periodically that this node could store a vote, which an idle node would learn only in a failover.

Invariants:
- The check has its own file and thread, so no vote or heartbeat waits for it.
- Its result is a condition and a part of readiness. The core never receives it, so it changes no vote.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from agent.api.reports.condition_view import ConditionView
from agent.api.reports.readiness_checks import CheckId
from agent.core.effects import Kind
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.i18n import in_english
from agent.notify.conditions import Conditions
from agent.readiness.records import Shortfall
from agent.storage.state import SAVE_TIMEOUT_S
from agent.system.blocking import DiskRunner
from agent.system.files.atomic_file import replace_file

FILE = "store-check"  # In the state directory.
INTERVAL_S = 30.0
RETRY_S = 1.0  # A failure counts only if a second write after this time fails too.
_SUBJECT = "check"


class StoreCheck:
    """Writes and flushes a file beside the state database, with the timeout of a vote."""

    def __init__(self, me: str, state_dir: Path, conditions: Conditions) -> None:
        self._me, self._state_dir, self._conditions = me, state_dir, conditions
        self._disk = DiskRunner(SAVE_TIMEOUT_S)

    async def run(self, recheck_readiness: Callable[[], None]) -> None:
        """Repeat the check until cancelled, and call `recheck_readiness` whenever its result changes."""
        had_failed = False
        while True:
            await asyncio.sleep(INTERVAL_S)
            if (has_failed := bool(await self.check())) != had_failed:
                recheck_readiness()
            had_failed = has_failed

    async def check(self) -> list[Shortfall]:
        """Test the disk now, update the condition, and return the problem if there is one."""
        if error := await self._write():
            # The runner accepts no write while the first one hangs, so that one gets a second timeout.
            await asyncio.sleep(SAVE_TIMEOUT_S if self._disk.pending_count else RETRY_S)
            error = await self._write() and error
        if not error:
            self._conditions.clear(Kind.STORE_FAILED, _SUBJECT, message("store-works"))
            return []
        problem = message("store-check-fails", node=self._me, why=f"{self._state_dir}: {error}")
        self._conditions.set(Kind.STORE_FAILED, _SUBJECT, problem)
        remedy = "make that filesystem writable, free up space on it, or replace its disk"
        return [Shortfall("disk", in_english(problem), remedy, problem, check=CheckId.DISK.value)]

    async def _write(self) -> str:
        """Return the error of a durable write, or ""."""
        try:
            await self._disk.run(partial(replace_file, self._state_dir / FILE, b"\n"))
        except OSError as error:
            return str(error.strerror or error)
        return ""


def unwritable_voters(conditions: Iterable[ConditionView]) -> list[NodeId]:
    """Return the nodes whose check has failed, according to the conditions of all nodes."""
    failed = (Kind.STORE_FAILED.value, _SUBJECT)
    return sorted(NodeId(view.node) for view in conditions if (view.kind, view.subject) == failed)
