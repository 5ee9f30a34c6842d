"""Advances the generation of the in-sync legs (see md/generation.py), and reports it to the voters.

Invariants:
- A write counts only if its leg has stayed in sync until the write is durable on the target. An async relay
  acknowledges writes that the target may never receive.
- No write and no move waits for a generation, and a failure only delays the next one.
"""

import asyncio
import errno
import time
from collections.abc import Callable, Mapping
from functools import partial

from agent.system.blocking import DiskRunner
from recovery_kits.mirror.md.first_block import write_sector
from recovery_kits.mirror.md.generation import MARK_AT, GenerationMark, encode_mark, plan_phases
from recovery_kits.mirror.md.leg import read_head
from recovery_kits.mirror.replication.leg_controller import LegContext, LegController
from recovery_kits.sdk.generations import Generations

INTERVAL_MS = 60_000
_POLL_INTERVAL_S = 1.0
_DELIVERY_POLL_INTERVAL_S = 0.1
_IO_TIMEOUT_S = 10.0
_DELIVERY_TIMEOUT_S = 600.0


class GenerationWriter:
    """The source's background task that starts a new generation when the data or the replicas change."""

    def __init__(
        self,
        context: LegContext,
        legs: Mapping[str, LegController],
        voters: Generations | None,
        is_local_in_sync: Callable[[], bool],
    ) -> None:
        self._context = context
        self._legs = legs
        self._voters = voters
        self._is_local_in_sync = is_local_in_sync
        self._disks = DiskRunner(_IO_TIMEOUT_S)
        self._members: dict[str, int] = {}  # the result of `_find_members` to which `_marks` belongs
        self._marks: dict[str, GenerationMark] = {}  # by node; the disks may still have the previous ones
        self._origin = ""
        self._is_due = True
        self._is_forced = context.is_forced()
        self._polled_at = context.clock_ms()
        self._written_sectors = 0

    def request(self) -> None:
        """Start a new generation at the next poll."""
        self._is_due = True

    async def request_if_written(self) -> None:
        """Request a generation if data has been written since the last one. Raises OSError."""
        if await self._count_written_sectors() != self._written_sectors:
            self.request()

    async def run(self) -> None:
        """Poll until cancelled."""
        reported = ""
        while True:
            try:
                await self.poll()
            except OSError as error:
                if str(error) != reported:
                    self._context.log(f"cannot advance the replicas' generation, and will try again: {error}")
                reported = str(error)
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def poll(self) -> None:
        """Write a generation if one is due, and offer the last one to the voters. Raises OSError."""
        if (now := self._context.clock_ms()) - self._polled_at >= INTERVAL_MS:
            self._polled_at = now
            await self.request_if_written()
        if (members := self._find_members()) != self._members:
            self._marks = {
                node: mark for node, mark in self._marks.items() if members.get(node) == self._members[node]
            }
            self._members = members
            self.request()
        if not members or any(leg.in_sync and not leg.is_steady for leg in self._legs.values()):
            return
        if self._is_due:
            self._is_due = False
            try:
                await self._advance()
            except OSError, asyncio.CancelledError:
                self.request()
                raise
        if self._voters is not None:
            self._voters.record_generation(self._origin, self._marks[self._context.spec.node].number, members)

    def _find_members(self) -> dict[str, int]:
        """Return the nodes that get the next generation, each with a number that a resync changes."""
        if not self._is_local_in_sync():
            return {}
        # A leg must be read once, and a read that waits for a long backlog would count as a stall.
        targets = {
            node: leg.inclusions
            for node, leg in self._legs.items()
            if leg.in_sync and (self._members.get(node) == leg.inclusions or not leg.has_long_backlog)
        }
        return {self._context.spec.node: 0, **targets}

    async def _advance(self) -> None:
        self._written_sectors = await self._count_written_sectors()
        for node in self._members.keys() - self._marks.keys():
            leg = await self._disks.run(partial(read_head, self._require_device(node)))
            self._marks[node] = leg.generation
            self._origin = str(leg.superblock.created)
        is_complete = self._members.keys() >= self._legs.keys()
        self._is_forced = not is_complete and (
            self._is_forced or self._marks[self._context.spec.node].is_forced
        )
        # The clock only puts the number above those of a history that an operator has discarded.
        for marks in plan_phases(self._marks, int(time.time()), is_forced=self._is_forced):
            self._marks = marks
            for node, mark in marks.items():
                await self._disks.run(
                    partial(write_sector, self._require_device(node), MARK_AT, encode_mark(mark))
                )
            await self._wait_until_durable()

    async def _wait_until_durable(self) -> None:
        written_at = self._context.clock_ms()
        targets = [leg for node, leg in self._legs.items() if node in self._members]
        async with asyncio.timeout(_DELIVERY_TIMEOUT_S):
            while True:
                for node in self._members:
                    self._require_device(node)
                if all(leg.has_received(written_at) for leg in targets):
                    return
                await asyncio.sleep(_DELIVERY_POLL_INTERVAL_S)

    def _require_device(self, node: str) -> str:
        """Return the path of a member's leg. Raise OSError unless the leg has stayed in sync."""
        if self._find_members().get(node) != self._members[node]:
            raise OSError(errno.ESTALE, f"the replica on {node} is no longer in sync")
        return f"/dev/{self._legs[node].link.device}" if node in self._legs else self._context.array.disk

    async def _count_written_sectors(self) -> int:
        return (await self._context.array.traffic()).written_sectors
