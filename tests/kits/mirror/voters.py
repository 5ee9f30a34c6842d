"""Fake voters for the mirror's in-sync set, and a helper that runs the task that reports the set to them."""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

from agent.core.enums import Holds
from recovery_kits.contract import NotAgreed
from recovery_kits.mirror.replication.in_sync_set import InSyncSet


class Voters:
    """A fake `Replicas` interface that agrees to a new in-sync set only while its `open` event is set."""

    def __init__(self) -> None:
        self.requested: list[frozenset[str]] = []
        self.agreed: list[frozenset[str]] = []
        self.refusals = 0
        self.going_down, self.responding = set[str](), set[str]()
        self.replica_reports: list[tuple[Holds, int]] = []
        self.open = asyncio.Event()

    def in_sync(self) -> tuple[str, ...]:
        """Return the most recently agreed in-sync set."""
        return tuple(sorted(self.agreed[-1])) if self.agreed else ()

    async def agree(self, nodes: Collection[str]) -> None:
        """Record the request and wait until `open` is set. Then reject it if `refusals` remain, or accept
        it.
        """
        self.requested.append(frozenset(nodes))
        await self.open.wait()
        if self.refusals:
            self.refusals -= 1
            raise NotAgreed("this node does not own the hierarchy app")
        self.agreed.append(frozenset(nodes))

    def is_going_down(self, node: str) -> bool:
        """Return whether the test has added `node` to `going_down`."""
        return node in self.going_down

    def awaited(self) -> tuple[str, ...]:
        """Return the peers that the test has added to `responding`."""
        return tuple(sorted(self.responding))

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        """Record the reported state of the local replica."""
        self.replica_reports.append((holds, as_of_s))


@asynccontextmanager
async def reporting_to_voters(copies: InSyncSet) -> AsyncIterator[None]:
    """Run the task that reports the in-sync set to the voters for the duration of the block."""
    task = asyncio.create_task(copies.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
