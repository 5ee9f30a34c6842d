"""Makes the space that a new mirror has never written identical on all legs, while they stay in sync.

An md `check` pass compares the legs, so that identical disks are not written. At a difference, the next GiB
is copied from the local leg in *steps*, each of which marks some chunks and sweeps them (see sweep.py). The
comparison then continues. md orders both kinds of pass against the application's writes.

Invariants:
- A pass starts, and its position is recorded, only while every replica is in sync.
- Only a pass that this object has started advances the position.
- A step marks at most 1 GiB, because a replica that leaves during the step must resync those chunks.
- The position is on every leg (see md/blank_space.py), so that any new source continues from it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import CommandFailed
from recovery_kits.mirror.md.array import ArrayState
from recovery_kits.mirror.md.blank_space import BlankSpace, write_note
from recovery_kits.mirror.md.geometry import GIB, MIB
from recovery_kits.mirror.md.recognition import LegRefusedError
from recovery_kits.mirror.md.sysfs import CHECK, IDLE, REPAIR
from recovery_kits.mirror.nbd.io_stats import read_io_counters
from recovery_kits.mirror.replication.background_rate import MAX_BYTES_PER_S, BackgroundRate
from recovery_kits.mirror.replication.leg_controller import LegContext, LegController
from recovery_kits.mirror.replication.sweep import is_sweep_due

POLL_INTERVAL_S = 1.0
_WRITE_TIMEOUT_S = 5.0
_STEP_S = 8  # the duration of a step at the rate limit
# An async relay queues a step without waiting for the target, which adds to the lag.
_MAX_STEP_BYTES = {"sync": GIB, "async": 32 * MIB}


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
        resync_limit: Callable[[], int] = lambda: 0,
    ) -> None:
        """Create the equalizer.

        `chunk_bytes` returns the preferred chunk size for an array's size, and `resync_limit` returns the
        operator's rate limit in bytes per second, or 0.
        """
        self._resync_limit = resync_limit
        self._context, self._legs, self._array = context, legs, context.array
        self._may_run, self._chunk_bytes, self._apply_limit = may_run, chunk_bytes, apply_limit
        self._writer = BlockingRunner(f"the legs of {context.spec.tag}", timeout_s=_WRITE_TIMEOUT_S)
        self.is_complete = False  # False also until the local leg's note has been read.
        self.percent: float | None = None  # None unless the legs are known to need the pass
        self.is_awaited = False  # `verify` waits, so the default rate limit does not apply.
        self._is_running = self._is_paused = False
        self.equal_bytes = 0  # the position that the local leg's note had at the last poll
        self._step_end: int | None = None  # the offset at which the running step ends; None in a comparison
        self._copy_end = 0  # The space before this offset is copied without a comparison.
        self._rate = BackgroundRate()

    @property
    def default_limit(self) -> int:
        """Return the array's rate limit in bytes per second if the operator has set none, or 0."""
        return self._rate.bytes_per_s if self._is_running and not self.is_awaited else 0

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
                    await self._interrupt()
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
        self.equal_bytes = note.equal_bytes
        note = BlankSpace(note.created, note.equal_bytes)
        was_running = self._is_running
        if was_running:
            await self._adjust_rate(state)
        is_damaged = state.degraded or any(member.bad_blocks for member in state.members)
        may_run = (
            self._may_run() and self._context.are_all_responsive() and not (self._is_paused or is_damaged)
        )
        # A previous agent has left this pass. Release 0.5.0 uses `repair`.
        is_foreign = state.sync_action in {CHECK, REPAIR} and not was_running
        if is_foreign or not may_run:
            # md interrupts the pass itself when a leg fails, and the request would wait for a stalled leg.
            if state.sync_action == IDLE or state.is_resyncing:
                self._is_running = False
            elif (was_running or is_foreign) and all(
                leg.is_responsive for leg in self._legs if leg.link.device
            ):
                await self._interrupt()
        elif not any(leg.has_long_backlog for leg in self._legs):  # A waiting read would look like a stall.
            await self._drive_pass(state, note)
        if was_running and not self._is_running:
            await self._apply_limit()

    async def _adjust_rate(self, state: ArrayState) -> None:
        """Update the rate limit. This precedes the writes of the note, which time out on a crowded path."""
        legs = {member.name: read_io_counters(member.name) for member in state.members}
        self._rate.update(self._context.clock_ms(), legs)
        await self._apply_limit()

    async def _drive_pass(self, state: ArrayState, note: BlankSpace) -> None:
        if not self._is_running:
            if state.sync_action == IDLE and not is_sweep_due(self._array):
                await self._start(state, note)
        elif self._step_end is None:
            await self._follow_comparison(state, note)
        elif state.sync_action == IDLE:
            position = self._step_end if await self._array.has_swept() else note.equal_bytes
            await self._continue(state, BlankSpace(note.created, position))

    async def _interrupt(self) -> None:
        self._is_running = False
        await self._array.interrupt_repair()
        if self._step_end is not None:
            await self._array.stop_sweep()

    async def _follow_comparison(self, state: ArrayState, note: BlankSpace) -> None:
        if state.mismatch_bytes:
            self._copy_end = note.equal_bytes + GIB
            await self._interrupt()
            await self._continue(state, note)
        elif state.sync_action == CHECK:
            if (position := (state.sync_done_bytes or 0) // MIB * MIB) > note.equal_bytes:
                await self._record(state, BlankSpace(note.created, position))
        elif state.last_sync_action == CHECK and await self._array.has_reached_end():
            await self._continue(state, BlankSpace(note.created, state.size_bytes))
        else:
            self._is_running = False

    async def _start(self, state: ArrayState, note: BlankSpace) -> None:
        preferred = self._chunk_bytes(state.size_bytes)
        if note == BlankSpace(note.created) and state.chunk_bytes < preferred:
            await self._array.renew_bitmap(preferred)  # The small chunks served only the first resync.
        self._copy_end = 0
        await self._continue(state, note)

    async def _continue(self, state: ArrayState, note: BlankSpace) -> None:
        """Record the position in `note`, and start a comparison or a step there unless it is the end."""
        position = note.equal_bytes
        if position >= state.size_bytes:
            await self._record(state, None)
            self._is_running = False
            self._context.log("the unused space is now identical on all replicas")
            return
        await self._record(state, note)  # A leg that has joined since may lack the note.
        self._step_end = None
        self._is_running = True
        has_started = False
        try:
            await self._apply_limit()
            if position < self._copy_end and state.chunk_bytes:
                chunks = self._plan_step(state, position)
                self._step_end = chunks.stop * state.chunk_bytes
                has_started = await self._array.start_sweep(chunks)
            else:
                await self._array.check_from(position)
                has_started = True
        finally:
            if not has_started:
                self._is_running = False
                await self._apply_limit()

    def _plan_step(self, state: ArrayState, position: int) -> range:
        """Return the chunks of the step that starts at the offset `position`."""
        bytes_per_s = self._resync_limit() or MAX_BYTES_PER_S
        step_bytes = min(bytes_per_s * _STEP_S, _MAX_STEP_BYTES[self._context.spec.mode])
        remaining = range(position // state.chunk_bytes, -(-state.size_bytes // state.chunk_bytes))
        return remaining[: max(step_bytes // state.chunk_bytes, 1)]

    async def _record(self, state: ArrayState, note: BlankSpace | None) -> None:
        def write() -> None:
            # The local leg comes last, so that a failure makes the next poll repeat all writes.
            for member in sorted(state.members, key=lambda member: not member.write_mostly):
                write_note(f"/dev/{member.name}", note)

        await self._writer.run(write)
