"""The record of a run, which is the only input of the checkers. Times are seconds since the run began."""

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Literal


@dataclass(frozen=True)
class Event:
    """An action or an observation, which took effect between `start` and `end`."""

    start: float
    end: float


@dataclass(frozen=True)
class Write(Event):
    """A client's write at the virtual address."""

    number: int
    node: str  # The node that acknowledged the write, or "" if it failed.


@dataclass(frozen=True)
class Read(Event):
    """A client's read of all stored numbers."""

    numbers: frozenset[int]


@dataclass(frozen=True)
class Sighting(Event):
    """A response of one process of the application at its node's own address."""

    node: str
    instance: str


@dataclass(frozen=True)
class Status(Event):
    """The result of `kage status` on one node."""

    node: str
    health: str
    owner: str = ""
    has_standby: bool = False
    in_maintenance: bool = False
    is_stopped: bool = False  # An operator has stopped the service.
    summary: str = ""
    advice: tuple[tuple[str, str], ...] = ()  # The recommended commands, each after its node.

    @property
    def is_recovered(self) -> bool:
        """Return whether the service is healthy and has an eligible standby."""
        return self.health == "healthy" and self.has_standby


@dataclass(frozen=True)
class Command(Event):
    """A shell command of the administrator."""

    node: str
    text: str
    code: int
    output: str = ""
    must_succeed: bool = False


@dataclass(frozen=True)
class Promise(Event):
    """A command's claim that `node` serves the client by `end`, or that none does if it is ""."""

    check: Literal["takeover", "command", "rollback"]
    command: str
    node: str


@dataclass(frozen=True)
class Effect(Event):
    """An effect that a successful command has claimed, other than serving the client."""

    description: str
    is_observed: bool


@dataclass(frozen=True)
class Announcement(Event):
    """Downtime that a plan or the manual has announced. It is infinite if the service is to stay down."""

    downtime_s: float
    source: str


@dataclass(frozen=True)
class Reset(Event):
    """A node's reset that neither the administrator nor a power cut has caused."""

    node: str


@dataclass(frozen=True)
class Notice(Event):
    """A message that the webhook has received."""

    text: str
    is_outage: bool
    incident: str = ""  # It is empty for a notification that belongs to no incident.
    is_resolved: bool = False
    is_flapping: bool = False


@dataclass(frozen=True)
class Note(Event):
    """A line for the timeline, which no checker reads."""

    text: str


@dataclass(frozen=True)
class Recovery(Event):
    """The wait for the service and its standby after all faults have ended."""


@dataclass(frozen=True)
class Round(Event):
    """One step of the schedule, including its recovery."""

    step: str
    is_planned: bool  # The step has no fault that may interrupt the service.


class History:
    """A list of events, to which any thread may append."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self._events, self._origin = list(events), time.monotonic()

    def now(self) -> float:
        """Return the current time of the run."""
        return time.monotonic() - self._origin

    def instant(self) -> tuple[float, float]:
        """Return the start and the end of an event that happens now."""
        return (now := self.now()), now

    def add[E: Event](self, event: E) -> E:
        """Record an event, and return it."""
        self._events.append(event)
        return event

    def select[E: Event](self, kind: type[E], start: float = 0.0, end: float = math.inf) -> list[E]:
        """Return the events of one type that started in a period, in the order in which they ended."""
        return [event for event in self._events if isinstance(event, kind) and start <= event.start <= end]

    def outages(self, start: float = 0.0, end: float = math.inf) -> list[Event]:
        """Return the periods in which every write failed."""
        groups = groupby(self.select(Write, start, end), lambda write: write.node)
        failures = (list(writes) for node, writes in groups if not node)
        return [Event(writes[0].start, writes[-1].end) for writes in failures]

    def open_incidents(self, at: float = math.inf) -> list[Notice]:
        """Return the opening notices of the incidents that were unresolved at a time."""
        notices = [notice for notice in self.select(Notice, end=at) if notice.incident]
        latest = {notice.incident: notice for notice in notices}
        return [notice for notice in latest.values() if not notice.is_resolved]
