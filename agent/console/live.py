"""Fans out the agent's event stream to all connected browsers over a single connection to the agent.

Invariants:
- There is no queue per browser. Each browser gets the latest status, and those new events that are still in a
  shared ring buffer.
- The agent's stream is read only while at least one browser is connected.
"""

import asyncio
import functools
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

from agent.api.guest_view import filter_report
from agent.console.upstream import ServerSentEvent, Upstream

RECONNECT_DELAY_S = 0.5  # The delay before reconnecting to the agent.
EVENT_BUFFER_SIZE = 100
MAX_BEAT_AGE_S = (
    1.5  # The maximum age of a keep-alive ("beat") for a new browser; the agent sends one per second.
)


class EventBroadcaster:
    """Broadcasts the agent's server-sent events (status, keep-alives and cluster events) to the browsers."""

    def __init__(self, agent: Upstream) -> None:
        self._agent = agent
        # The latest "status" and "beat" messages, each with its sequence number.
        self._latest: dict[str, tuple[int, bytes]] = {}
        self._events = deque[tuple[int, ServerSentEvent]](maxlen=EVENT_BUFFER_SIZE)
        self._sequence, self._updated = 0, asyncio.Event()
        self._last_beat_at, self._closed = -MAX_BEAT_AGE_S, False
        self._browsers, self._has_browsers = 0, asyncio.Event()
        self._filter_report = functools.lru_cache(maxsize=8)(filter_report)  # Guests share the results.
        self._filter_lock = asyncio.Lock()

    async def run(self) -> None:
        """Read the agent's event stream while any browser is connected, and reconnect after errors.

        Runs until cancelled.
        """
        while True:
            await self._has_browsers.wait()
            after = self._events[-1][1].id if self._events else 0
            try:
                async with aclosing(self._agent.stream_events(after)) as messages:
                    async for message in messages:
                        self._publish(message)
                        if not self._browsers:
                            break
            except OSError, TimeoutError:
                pass  # The browsers detect the outage from the missing keep-alives.
            if self._browsers:
                await asyncio.sleep(RECONNECT_DELAY_S)
            else:
                self._has_browsers.clear()
                self._latest.clear()  # The cached messages would be stale when the next browser connects.

    def close(self) -> None:
        """End the event streams of all browsers."""
        self._closed = True
        self._updated.set()

    def _publish(self, message: ServerSentEvent) -> None:
        self._sequence += 1
        if message.kind == "event":
            self._events.append((self._sequence, message))
        else:
            self._latest[message.kind] = self._sequence, message.data
            if message.kind == "beat":
                self._last_beat_at = asyncio.get_running_loop().time()
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()

    async def subscribe(
        self, until: float, is_allowed: Callable[[], bool] = lambda: True, *, for_guest: bool = False
    ) -> AsyncIterator[bytes]:
        """Yield the server-sent events for one browser: the latest status, followed by all updates.

        The stream ends when the console stops, when the browser's session expires at the Unix time `until`,
        or when `is_allowed`, which is called before each event, returns False. With `for_guest`, the
        events contain no script output.
        """
        self._browsers += 1
        self._has_browsers.set()
        try:
            async for kind, data in self._stream(until):
                shown = await self._filter_for_guest(data) if for_guest and kind != "beat" else data
                if not is_allowed():
                    return
                yield _encode_event(kind, shown)
        finally:
            self._browsers -= 1

    async def _filter_for_guest(self, data: bytes) -> bytes:
        async with self._filter_lock:
            return await asyncio.to_thread(self._filter_report, data)

    async def _stream(self, until: float) -> AsyncIterator[tuple[str, bytes]]:
        seen = self._sequence
        if "status" in self._latest:
            yield ("status", self._latest["status"][1])
        if "beat" in self._latest and asyncio.get_running_loop().time() - self._last_beat_at < MAX_BEAT_AGE_S:
            yield ("beat", self._latest["beat"][1])
        while time.time() < until and not self._closed:
            updated, before, seen = self._updated, seen, self._sequence
            for kind, (number, data) in tuple(self._latest.items()):
                if number > before:
                    yield (kind, data)
            for number, event in tuple(self._events):
                if number > before:
                    yield ("event", event.data)
            await updated.wait()


def _encode_event(kind: str, data: bytes) -> bytes:
    return b"event: " + kind.encode() + b"\ndata: " + data + b"\n\n"
