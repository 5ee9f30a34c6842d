"""Feeds events and operator commands to the core, and dispatches the resulting effects.

Invariants:
- Events are processed one at a time, in order of arrival. A step's effects start before the next step.
- A step that raises an exception is the last one, because the node's state may be half updated.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from itertools import count

from agent.core.context import NodeContext
from agent.core.effects import Answer, Effect
from agent.core.events import ActionFinished, CommandGiven, Event, Tick
from agent.core.ids import NEVER, RequestId, later
from agent.core.messages import Command
from agent.core.node import Node
from agent.storage.journal import Journal
from agent.system.clock import boottime_ms

AGREE_LIMIT_S = 2.0  # for peers to know what stays in service here when the agent stops


class CoreDriver:
    """Gives the core of one agent what happens, and passes on what it answers."""

    def __init__(
        self,
        journal: Journal,
        perform: Callable[[NodeContext, list[Effect]], None],
        broken: Callable[[], None],
    ) -> None:
        self._journal, self._perform, self._broken = journal, perform, broken
        self._node: Node | None = None
        self._queue: deque[Event] = deque()
        self._feeding = False
        self._timer: asyncio.TimerHandle | None = None
        self._rings_at = NEVER
        self.defect: Exception | None = None

    def begin(self, node: Node) -> None:
        """From the next event on; what came before waits until then."""
        self._node = node

    def feed(self, event: Event) -> None:
        """Give the core an event; its effects are performed before this returns."""
        self._queue.append(event)
        if self._feeding or self._node is None:
            return
        self._feeding = True
        try:
            while self._queue:
                self._step(self._node, self._queue.popleft())
        except Exception as defect:  # noqa: BLE001 (the agent raises it; whoever fed the event isn't to blame)
            self.abort(defect)
            return
        self._feeding = False
        self._set_timer(self._node)

    def abort(self, defect: Exception) -> None:
        """Stop stepping the core, and have the agent raise the first `defect`."""
        self.defect = self.defect or defect
        self.end()
        self._broken()

    def end(self) -> None:
        """No more steps: the agent is about to end."""
        self._node = None

    def close(self) -> None:
        """No more ticks."""
        if self._timer is not None:
            self._timer.cancel()

    def _step(self, node: Node, event: Event) -> None:
        if event.at < node.state.stepped_at:  # stamped before an event that was queued earlier
            event = replace(event, at=node.state.stepped_at)
        if isinstance(event, ActionFinished) and event.more and event.at >= node.parts.deadlines.next_at:
            event = replace(event, more=False)  # what is due waits for no other action's end
        self._journal.before(node.state)
        effects = node.step(event)
        self._journal.after(event, effects)
        self._perform(node.parts, effects)

    def _set_timer(self, node: Node) -> None:
        """A tick no later than the core's next deadline, unless something else happens before.

        A timer that rings sooner is good enough as long as a heartbeat, which sets it anew, comes first.
        """
        due, now = node.next_deadline(), boottime_ms()
        if later(now, node.state.cluster.heartbeat.interval_ms) < self._rings_at <= due:
            return
        self.close()
        self._rings_at = due
        wait_s = max((due - now) / 1_000, 0.001)
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._tick)

    def _tick(self) -> None:
        self._rings_at = NEVER
        self.feed(Tick(boottime_ms()))


class Requests:
    """Commands that the core has yet to answer; it answers each, within its own limit."""

    def __init__(self, prefix: str, feed: Callable[[CommandGiven], None]) -> None:
        self._prefix, self._feed, self._numbers = prefix, feed, count(1)
        self._waiting: dict[RequestId, asyncio.Future[Answer]] = {}

    def __len__(self) -> int:
        """How many."""
        return len(self._waiting)

    async def ask(self, command: Command, user: str) -> Answer:
        """Give it to the core, and wait; `user`: who wants it."""
        request = RequestId(f"{self._prefix}-{next(self._numbers)}")
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting[request] = answer
        try:
            self._feed(CommandGiven(boottime_ms(), request, command, user))
            return await answer
        finally:
            del self._waiting[request]

    def answered(self, answer: Answer) -> None:
        """The core's word; nobody may wait for it any more."""
        waiting = self._waiting.get(answer.request)
        if waiting is not None and not waiting.done():
            waiting.set_result(answer)
