"""Makes the space that a new mirror has never written identical on all legs, while they stay in sync.

An md `repair` pass compares the legs, and copies what differs from the leg in the lowest slot. It orders
itself against the application's writes, and leaves the bitmap clean, so it never enlarges a resync.

Invariants:
- The pass starts, and its position is recorded, only while every replica is in sync.
- The position is on every leg (see md/blank_space.py), so that any new source continues from it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, nullcontext

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import CommandFailed
from recovery_kits.mirror.md.array import ArrayState
from recovery_kits.mirror.md.blank_space import BlankSpace, write_note
from recovery_kits.mirror.md.geometry import MIB
from recovery_kits.mirror.md.recognition import LegRefusedError
from recovery_kits.mirror.md.sysfs import IDLE, REPAIR
from recovery_kits.mirror.replication.leg_controller import LegContext, LegController
from recovery_kits.mirror.replication.sweep import is_sweep_due

POLL_INTERVAL_S = 1.0
_DEFAULT_BYTES_PER_S = 32 * MIB  # a quarter of the default throughput of a gp3 volume
_WRITE_TIMEOUT_S = 5.0


class Equalizer:
    """Runs, throttles and resumes the pass over the blank space of a source's array."""

    def __init__(
        self,
        context: LegContext,
        legs: Collection[LegController],
        may_run: Callable[[], bool],
        chunk_bytes: Callable[[int], int],
        *,
        apply_limit: Callable[[], Awaitable[None]],
    ) -> None:
        """Create the equalizer. `chunk_bytes` returns the preferred chunk size for an array's size."""
        self._context, self._legs, self._array = context, legs, context.array
        self._may_run, self._chunk_bytes, self._apply_limit = may_run, chunk_bytes, apply_limit
        self._writer = BlockingRunner(f"the legs of {context.spec.tag}", timeout_s=_WRITE_TIMEOUT_S)
        self.is_complete = False  # False also until the local leg's note has been read.
        self.percent: float | None = None  # None unless the legs are known to need the pass
        self.is_awaited = False  # `verify` waits, so the default rate limit does not apply.
        self._is_running = self._is_paused = False

    @property
    def default_limit(self) -> int:
        """Return the array's rate limit in bytes per second if the operator has set none, or 0."""
        return _DEFAULT_BYTES_PER_S if self._is_running and not self.is_awaited else 0

    async def run(self) -> None:
        """Equalize the legs if they need it, and return when they are identical."""
        reported = ""
        while not self.is_complete:
            try:
                async with self._context.add_lock:
                    await self._advance()
            except (OSError, CommandFailed, LegRefusedError) as error:
                if str(error) != reported:
                    self._context.log(f"cannot equalize the unused space, and will try again: {error}")
                reported = str(error)
            await asyncio.sleep(POLL_INTERVAL_S)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Interrupt the pass during a job that needs an idle array. Raises OSError."""
        self._is_paused = True
        try:
            async with self._context.add_lock:
                if self._is_running:
                    self._is_running = False
                    await self._array.interrupt_repair()
                    await self._apply_limit()
            yield
        finally:
            self._is_paused = False

    async def _advance(self) -> None:
        note, state = (await self._context.read_local()).blank_space, await self._array.state()
        if note is None or state is None:
            self.is_complete, self.percent = note is None, None
            return
        self.percent = round(100 * note.equal_bytes / state.size_bytes, 1)
        was_running, self._is_running = self._is_running, state.sync_action == REPAIR
        is_damaged = state.degraded or any(member.bad_blocks for member in state.members)
        if self._is_paused or is_damaged or not (self._may_run() and self._context.are_all_responsive()):
            # md interrupts the pass itself when a leg fails, and the request would wait for a stalled leg.
            if self._is_running and all(leg.is_responsive for leg in self._legs if leg.link.device):
                self._is_running = False
                await self._array.interrupt_repair()
        elif self._is_running:
            if (position := (state.sync_done_bytes or 0) // MIB * MIB) > note.equal_bytes:
                await self._record(state, BlankSpace(note.created, position))
        elif was_running and state.last_sync_action == REPAIR and await self._array.has_reached_end():
            await self._record(state, None)
            self._context.log("the unused space is now identical on all replicas")
        elif state.sync_action == IDLE and not is_sweep_due(self._array):
            await self._start(state, BlankSpace(note.created, note.equal_bytes))
        if was_running or self._is_running:
            await self._apply_limit()

    async def _start(self, state: ArrayState, note: BlankSpace) -> None:
        await self._record(state, note)  # A leg that has joined since may lack the note.
        preferred = self._chunk_bytes(state.size_bytes)
        if note == BlankSpace(note.created) and state.chunk_bytes < preferred:
            await self._array.renew_bitmap(preferred)  # The small chunks served only the first resync.
        self._is_running = True
        await self._apply_limit()
        await self._array.repair_from(note.equal_bytes)

    async def _record(self, state: ArrayState, note: BlankSpace | None) -> None:
        def write() -> None:
            # The local leg comes last, so that a failure makes the next poll repeat all writes.
            for member in sorted(state.members, key=lambda member: not member.write_mostly):
                write_note(f"/dev/{member.name}", note)

        # No recording starts under this lock. It would write its gap mark to the same block.
        recording = self._context.recording
        async with recording.helpers.hold_lock if recording is not None else nullcontext():
            await self._writer.run(write)
