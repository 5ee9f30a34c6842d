"""The virtual clock and event queue of the discrete-event simulation.

Events with the same due time run in the order in which they were scheduled, so every run is reproducible.
"""

from collections.abc import Callable
from typing import Any


class ScheduledEvent:
    """The base class of the entries in the event queue. `when` is the due time in milliseconds."""

    when = 0

    def fire(self) -> None:
        """Run the event. The queue calls this method at the due time."""


class ScheduledCall(ScheduledEvent):
    """A scheduled event that calls a function with fixed arguments."""

    def __init__(self, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        self._callback, self._args = callback, args

    def fire(self) -> None:
        """Call the function with the stored arguments."""
        self._callback(*self._args)


class EventQueue:
    """A queue of future events with a virtual clock. `now` counts milliseconds since the simulation
    started.
    """

    def __init__(self, poll_interval_ms: int) -> None:
        """Create an empty queue. `run_until` checks its condition every `poll_interval_ms`."""
        self.now = 0
        self._poll_interval_ms = poll_interval_ms
        # The next event is last. Most events are due soon, so a sorted list is faster than a heap.
        self._queue: list[ScheduledEvent] = []

    def at(self, when: int, callback: Callable[..., None], *args: Any) -> None:
        """Schedule `callback(*args)` for the simulation time `when`."""
        self.put(when, ScheduledCall(callback, args))

    def put(self, when: int, event: ScheduledEvent) -> None:
        """Schedule an event for the simulation time `when`, after all events that are due at the same
        time.
        """
        queue, index = self._queue, len(self._queue)
        while index and queue[index - 1].when <= when:
            index -= 1
        event.when = when
        queue.insert(index, event)

    def run(self, ms: int) -> None:
        """Advance the virtual clock by `ms` milliseconds and run all events that become due."""
        end, queue = self.now + ms, self._queue
        while queue and queue[-1].when <= end:
            event = queue.pop()
            self.now = event.when
            event.fire()
        self.now = end

    def run_until(self, condition: Callable[[], bool], within_ms: int) -> bool:
        """Advance the virtual clock until `condition` is true. Return False if it is still false after
        `within_ms`.
        """
        end = self.now + within_ms
        while not condition():
            if self.now >= end:
                return False
            self.run(self._poll_interval_ms)
        return True
