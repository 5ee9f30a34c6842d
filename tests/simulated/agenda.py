"""Virtual time. What is due at one time happens in the order it was put down, so a run is always the same."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class Due:
    """Something on the agenda."""

    when = 0

    def happen(self) -> None:
        """Its time has come."""


class Call(Due):
    """Of any function."""

    def __init__(self, what: Callable[..., None], args: tuple[Any, ...]) -> None:
        self._what, self._args = what, args

    def happen(self) -> None:
        """Call it."""
        self._what(*self._args)


class Agenda:
    """What will happen, in milliseconds since the world began."""

    def __init__(self, pace_ms: int) -> None:
        """`pace_ms`: how often `run_until` looks."""
        self.now = 0
        self._pace_ms = pace_ms
        self._agenda: list[Due] = []  # the next one last; most are due soon, so this is quicker than a heap

    def at(self, when: int, what: Callable[..., None], *args: Any) -> None:
        """Do it then."""
        self.put(when, Call(what, args))

    def put(self, when: int, due: Due) -> None:
        """Let it happen then."""
        agenda, place = self._agenda, len(self._agenda)
        while place and agenda[place - 1].when <= when:
            place -= 1
        due.when = when
        agenda.insert(place, due)

    def run(self, ms: int) -> None:
        """Let so many milliseconds pass."""
        end, agenda = self.now + ms, self._agenda
        while agenda and agenda[-1].when <= end:
            due = agenda.pop()
            self.now = due.when
            due.happen()
        self.now = end

    def run_until(self, holds: Callable[[], bool], within_ms: int) -> bool:
        """Let time pass until something holds; False if it never does."""
        end = self.now + within_ms
        while not holds():
            if self.now >= end:
                return False
            self.run(self._pace_ms)
        return True
