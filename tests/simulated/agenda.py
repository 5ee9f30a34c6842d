"""The virtual clock and event queue of the discrete-event simulation.

Events with the same due time run in the order in which they were scheduled, so every run is reproducible.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class Due:
    """The base class of the entries in the event queue. `when` is the due time in milliseconds."""

    when = 0

    def happen(self) -> None:
        """Run the event. The queue calls this method at the due time."""


class Call(Due):
    """A scheduled event that calls a function with fixed arguments."""

    def __init__(self, what: Callable[..., None], args: tuple[Any, ...]) -> None:
        self._what, self._args = what, args

    def happen(self) -> None:
        """Call the function with the stored arguments."""
        self._what(*self._args)


class Agenda:
    """A queue of future events with a virtual clock. `now` counts milliseconds since the simulation
    started.
    """

    def __init__(self, pace_ms: int) -> None:
        """Create an empty queue. `run_until` checks its condition every `poll_interval_ms`."""
        self.now = 0
        self._pace_ms = pace_ms
        # The next event is last. Most events are due soon, so a sorted list is faster than a heap.
        self._agenda: list[Due] = []

    def at(self, when: int, what: Callable[..., None], *args: Any) -> None:
        """Schedule `callback(*args)` for the simulation time `when`."""
        self.put(when, Call(what, args))

    def put(self, when: int, due: Due) -> None:
        """Schedule an event for the simulation time `when`, after all events that are due at the same
        time.
        """
        queue, index = self._agenda, len(self._agenda)
        while index and queue[index - 1].when <= when:
            index -= 1
        due.when = when
        queue.insert(index, due)

    def run(self, ms: int) -> None:
        """Advance the virtual clock by `ms` milliseconds and run all events that become due."""
        end, queue = self.now + ms, self._agenda
        while queue and queue[-1].when <= end:
            event = queue.pop()
            self.now = event.when
            event.happen()
        self.now = end

    def run_until(self, holds: Callable[[], bool], within_ms: int) -> bool:
        """Advance the virtual clock until `condition` is true. Return False if it is still false after
        `within_ms`.
        """
        end = self.now + within_ms
        while not holds():
            if self.now >= end:
                return False
            self.run(self._pace_ms)
        return True
