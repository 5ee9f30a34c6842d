"""Fans out the agent's event stream to all connected browsers over a single connection to the agent.

Invariants:
- There is no queue per browser. Each browser gets the latest status, and those new events that are still in a
  shared ring buffer.
- The agent's stream is read only while at least one browser is connected.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import aclosing

from agent.console.upstream import ServerSentEvent, Upstream

AGAIN_S = 0.5  # The delay before reconnecting to the agent.
EVENTS_KEPT = 100
FRESH_S = 1.5  # The maximum age of a keep-alive ("beat") for a new browser; the agent sends one per second.


class Live:
    """Broadcasts the agent's server-sent events (status, keep-alives and cluster events) to the browsers."""

    def __init__(self, agent: Upstream) -> None:
        self._agent = agent
        # The latest "status" and "beat" messages, each with its sequence number.
        self._newest: dict[str, tuple[int, bytes]] = {}
        self._events = deque[tuple[int, ServerSentEvent]](maxlen=EVENTS_KEPT)
        self._number, self._news = 0, asyncio.Event()
        self._heard_at, self._ended = -FRESH_S, False
        self._browsers, self._wanted = 0, asyncio.Event()

    async def run(self) -> None:
        """Read the agent's event stream while any browser is connected, and reconnect after errors.

        Runs until cancelled.
        """
        while True:
            await self._wanted.wait()
            after = self._events[-1][1].id if self._events else 0
            try:
                async with aclosing(self._agent.follow(after)) as messages:
                    async for message in messages:
                        self._take(message)
                        if not self._browsers:
                            break
            except (OSError, TimeoutError):
                pass  # The browsers detect the outage from the missing keep-alives.
            if self._browsers:
                await asyncio.sleep(AGAIN_S)
            else:
                self._wanted.clear()
                self._newest.clear()  # The cached messages would be stale when the next browser connects.

    def end(self) -> None:
        """End the event streams of all browsers."""
        self._ended = True
        self._news.set()

    def _take(self, message: ServerSentEvent) -> None:
        self._number += 1
        if message.kind == "event":
            self._events.append((self._number, message))
        else:
            self._newest[message.kind] = self._number, message.data
            if message.kind == "beat":
                self._heard_at = asyncio.get_running_loop().time()
        updated, self._news = self._news, asyncio.Event()
        updated.set()

    async def told(self, until: float) -> AsyncIterator[bytes]:
        """Yield the server-sent events for one browser: the latest status, followed by all updates.

        The stream ends when the console stops, or when the browser's session expires at the Unix time
        `until`.
        """
        self._browsers += 1
        self._wanted.set()
        try:
            async for text in self._told(until):
                yield text
        finally:
            self._browsers -= 1

    async def _told(self, until: float) -> AsyncIterator[bytes]:
        seen = self._number
        if "status" in self._newest:
            yield _written("status", self._newest["status"][1])
        if asyncio.get_running_loop().time() - self._heard_at < FRESH_S:
            yield _written("beat", self._newest["beat"][1])
        while time.time() < until and not self._ended:
            updated, before, seen = self._news, seen, self._number
            for kind, (number, data) in self._newest.items():
                if number > before:
                    yield _written(kind, data)
            for number, event in tuple(self._events):
                if number > before:
                    yield _written("event", event.data)
            await updated.wait()


def _written(kind: str, data: bytes) -> bytes:
    return b"event: " + kind.encode() + b"\ndata: " + data + b"\n\n"
