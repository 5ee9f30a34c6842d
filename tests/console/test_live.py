"""Tests for the broadcast of the agent's event stream to browsers."""

import asyncio
import math
from collections.abc import AsyncIterator
from typing import Any

from agent.console.live import EventBroadcaster
from agent.console.upstream import ServerSentEvent
from tests.support.waiting import on_loop


class QueuedUpstream:
    """An agent whose stream carries the messages that a test sends."""

    def __init__(self) -> None:
        self._messages, self.closed = asyncio.Queue[ServerSentEvent](), asyncio.Event()

    def send(self, kind: str) -> None:
        self._messages.put_nowait(ServerSentEvent(kind=kind, id=0, data=b"{}"))

    async def stream_events(self, _after: int) -> AsyncIterator[ServerSentEvent]:
        try:
            while True:
                yield await self._messages.get()
        finally:
            self.closed.set()


@on_loop
async def test_browser_that_connects_right_after_last_one_left_gets_next_status() -> None:
    agent: Any = QueuedUpstream()
    broadcaster = EventBroadcaster(agent)
    running = asyncio.create_task(broadcaster.run())
    first: Any = broadcaster.subscribe(math.inf)
    agent.send("beat")
    assert (await anext(first)).startswith(b"event: beat")
    await first.aclose()
    agent.send("beat")  # The broadcaster notices that no browser is left, and drops its cached messages.
    await agent.closed.wait()
    agent.send("status")
    assert (await anext(broadcaster.subscribe(math.inf))).startswith(b"event: status")
    running.cancel()


@on_loop
async def test_first_beat_may_arrive_while_browser_receives_first_status() -> None:
    agent: Any = QueuedUpstream()
    broadcaster = EventBroadcaster(agent)
    running, browser = asyncio.create_task(broadcaster.run()), broadcaster.subscribe(math.inf)
    agent.send("status")
    assert (await anext(browser)).startswith(b"event: status")
    agent.send("beat")
    await asyncio.sleep(0)
    assert (await anext(browser)).startswith(b"event: beat")
    running.cancel()
