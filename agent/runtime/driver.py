"""The driver that feeds events and operator commands to the core and dispatches the resulting effects.

Invariants:
- Events are processed in order of arrival, except as `agent.core.incremental.batching` permits.
- A step's effects start before the next step.
- A step that raises an exception is the last one, because the node's state may be half updated.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count

from agent.core.context import NodeContext
from agent.core.effects import Answer, Effect
from agent.core.events import ActionFinished, CommandGiven, Event, Tick
from agent.core.ids import NEVER, RequestId, later
from agent.core.incremental.batching import Batcher, window_ms
from agent.core.messages import Command
from agent.core.node import Node
from agent.core.policy.planned.shutdown import departure_deadline, is_waiting
from agent.storage.journal import Journal
from agent.system.clock import boottime_ms

# The minimum time that a stopping agent waits for a majority to record what it leaves running.
SHUTDOWN_CONSENT_TIMEOUT_S = 2.0
GOODBYE_POLL_INTERVAL_S = 0.25


async def wait_for_goodbye(context: NodeContext, goodbye: asyncio.Event) -> bool:
    """Wait until the stopping core sets `goodbye`. Return False if it obtains no consent in time.

    The timeout starts only when the core no longer waits for resources and owners, which the core limits.
    """
    timeout_ms = max(SHUTDOWN_CONSENT_TIMEOUT_S * 1_000, context.state.cluster.heartbeat.dead_after_ms // 2)
    since = boottime_ms()
    while not goodbye.is_set():
        now = boottime_ms()
        if now < departure_deadline(context) and is_waiting(context):
            since = now
        elif now - since >= timeout_ms:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_POLL_INTERVAL_S):
                await goodbye.wait()
    return True


class CoreDriver:
    """Steps the core with queued events and timer ticks, journals each step and dispatches its effects."""

    def __init__(
        self,
        journal: Journal,
        perform: Callable[[NodeContext, list[Effect]], None],
        on_abort: Callable[[], None],
    ) -> None:
        self._journal, self._perform, self._on_abort = journal, perform, on_abort
        self._node: Node | None = None
        self._queue: deque[Event] = deque()
        self._batcher = Batcher()
        self._feeding = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = NEVER
        self.defect: Exception | None = None

    def attach(self, node: Node) -> None:
        """Attach the core. Events that were queued earlier are processed with the next call of `feed`."""
        self._node = node

    def feed(self, event: Event) -> None:
        """Queue an event for the core, and process the queue.

        The event's effects have been dispatched when this returns, unless the call is made during another
        step, the event waits for its batch, or no core is attached.
        """
        self._queue.append(event)
        if self._feeding or self._node is None:
            return
        self._feeding = True
        try:
            while self._queue:
                node = self._node
                # After its goodbye, the agent may exit before a window ends.
                deadline = NEVER if node.state.said_goodbye else node.context.deadlines.next_at
                for ready in self._batcher.submit(self._queue.popleft(), deadline):
                    self._step(node, ready)
        except Exception as defect:  # noqa: BLE001 (`Agent.run` raises it, not the unrelated caller)
            self.abort(defect)
            return
        self._feeding = False
        self._set_timer(self._node)

    def abort(self, defect: Exception) -> None:
        """Stop stepping the core, and make the agent raise the first `defect` that was reported."""
        self.defect = self.defect or defect
        self._node = None
        self._on_abort()

    def close(self) -> None:
        """Cancel the timer for the core's next tick."""
        if self._timer is not None:
            self._timer.cancel()

    def _step(self, node: Node, event: Event) -> None:
        if event.at < node.state.stepped_at:  # Time must not go backwards for the core.
            event = replace(event, at=node.state.stepped_at)
        if isinstance(event, ActionFinished) and event.more and event.at >= node.context.deadlines.next_at:
            event = replace(event, more=False)  # Do not defer an expired deadline to the end of the batch.
        self._journal.before_step(node.state)
        effects = node.step(event)
        self._journal.after_step(event, effects)
        self._perform(node.context, effects)
        if duration_ms := window_ms(node.state.cluster):
            self._batcher.after_step(event, effects, boottime_ms(), duration_ms=duration_ms)

    def _set_timer(self, node: Node) -> None:
        """Schedule a tick no later than the core's next deadline.

        An existing timer that fires earlier is left in place if it is more than one heartbeat interval away,
        because the next heartbeat will then reschedule it first.
        """
        due, now = min(node.next_deadline(), self._batcher.due_at), boottime_ms()
        if later(now, node.state.cluster.heartbeat.interval_ms) < self._timer_due_at <= due:
            return
        self.close()
        self._timer_due_at = due
        wait_s = max((due - now) / 1_000, 0.001)
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._tick)

    def _tick(self) -> None:
        self._timer_due_at = NEVER
        self.feed(Tick(boottime_ms()))


class PendingCommands:
    """Tracks the operator commands that await a response from the core, which always responds."""

    def __init__(self, prefix: str, feed: Callable[[CommandGiven], None]) -> None:
        self._prefix, self._feed, self._numbers = prefix, feed, count(1)
        self._waiting: dict[RequestId, asyncio.Future[Answer]] = {}

    def __len__(self) -> int:
        """Return the number of commands that await a response."""
        return len(self._waiting)

    async def submit(self, command: Command, user: str) -> Answer:
        """Submit `command` to the core on behalf of `user`, and wait for the response."""
        request = RequestId(f"{self._prefix}-{next(self._numbers)}")
        response: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting[request] = response
        try:
            self._feed(CommandGiven(boottime_ms(), request, command, user))
            return await response
        finally:
            del self._waiting[request]

    def resolve(self, answer: Answer) -> None:
        """Deliver the core's response to the waiting caller, or drop it if the caller has stopped waiting."""
        waiting = self._waiting.get(answer.request)
        if waiting is not None and not waiting.done():
            waiting.set_result(answer)
