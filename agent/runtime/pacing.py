"""Paces a burst of requests to the arbiter, such as one for every hierarchy when a peer is lost.

Each concurrent request needs a thread and a connection. Creating a hundred of both takes longer than sending
the requests through a few, and would outlast the leases that they renew.

Invariant: a slow request gives up its slot after `hold_s`, so a hung arbiter delays a request only briefly.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from agent.core.authority.arbiter_vote import ARBITER_SLOTS

MAX_DEFERRAL_S = 0.5


class Pacer:
    """A first-in, first-out limit on the number of requests that have started recently."""

    def __init__(self, hold_s: float) -> None:
        self._hold_s, self._slots = hold_s, asyncio.Semaphore(ARBITER_SLOTS)
        self._requests, self._drained = 0, asyncio.Event()  # the requests that hold or await a slot

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Wait for a slot, and hold it until the block ends or `hold_s` has passed."""
        self._requests += 1
        try:
            await self._slots.acquire()
        except asyncio.CancelledError:
            self._requests -= 1
            raise

        def release() -> None:
            if not timer.cancelled():
                timer.cancel()
                self._slots.release()
                self._requests -= 1
                if not self._requests:
                    self._drained.set()

        timer: asyncio.TimerHandle = asyncio.get_running_loop().call_later(self._hold_s, release)
        try:
            yield
        finally:
            release()

    async def wait_for_burst(self) -> None:
        """Wait, for at most `MAX_DEFERRAL_S`, until a burst of more requests than slots has been served."""
        if self._requests > ARBITER_SLOTS:
            self._drained.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_DEFERRAL_S):
                    await self._drained.wait()
