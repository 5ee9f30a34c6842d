"""One simulated machine: its clock, its disk, its lifeline, what runs on it, and the agent's lives.

What runs is told in the worst case: a resource is `occupied` from the moment a restore begins until a
remove has ended well or the power is gone, and `working` between a good restore and the next misfortune.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agent.core.effects import Durable, Effect, Persist, StartAction
from agent.core.events import Event
from agent.core.ids import NEVER, ActionId, Instant, NodeId, PathId, Tag
from agent.core.messages import Register, Report
from agent.core.model import Cluster
from agent.core.node import Node
from agent.core.protocol_version import NEWEST

FIRST_MS: Final = 1_000  # a machine's clock when it boots
MOST_HEARD: Final = 6  # of a peer's paths and lives
FAR_MS: Final = 1 << 60  # no world lasts so long


@dataclass(frozen=True)
class Stamp:
    """Which heartbeat: of whose life, and when it was sent by that clock."""

    incarnation: int
    sent: Instant
    counter: int


@dataclass(eq=False)
class Heard:
    """The newest heartbeat of one life on one path."""

    path: PathId
    stamp: Stamp
    at: Instant


@dataclass(eq=False)
class Session:
    """What one agent knows of a peer's lives, as `agent.comm.paths` does."""

    newest: list[Heard] = field(default_factory=list)
    incarnation: int | None = None  # of the present life
    left: bool = False
    answered: Instant = NEVER
    counted: dict[PathId, Instant] = field(default_factory=dict)
    known: tuple[int, int] = (0, 0)  # incarnation and revision of the newest report

    def take(self, path: PathId, stamp: Stamp, at: Instant) -> bool:
        """Note a heartbeat; False if it, or a newer one, was heard before."""
        for each in self.newest:
            if each.stamp.incarnation == stamp.incarnation and each.path == path:
                if each.stamp.counter >= stamp.counter:
                    return False
                each.stamp, each.at = stamp, at
                return True
        self.newest = [*self.newest, Heard(path, stamp, at)][-MOST_HEARD:]
        return True


@dataclass(eq=False)
class Agent:
    """One life of one agent."""

    begin: Callable[[], Node]  # as often as one likes: it is the same life
    node: Node
    incarnation: int
    sessions: dict[NodeId, Session]
    life: list[tuple[Event, list[Effect]]] = field(default_factory=list)  # where `at_the_end` keeps it
    report: Report | None = None
    stays_ms: int = 0  # see `World.stop`
    leaving: bool = False
    counter: int = 0
    actions: dict[ActionId, StartAction] = field(default_factory=dict)
    to_persist: Persist | None = None
    writing: bool = False
    deadline: Instant = NEVER  # by its own clock
    tick_due: int = FAR_MS  # when the next tick is on the agenda, in the world's time
    stopped_until: int = 0  # SIGSTOP: the machine goes on


@dataclass(eq=False)
class Machine:
    """One machine."""

    name: NodeId
    cluster: Cluster  # its file; an agent that starts here reads it
    speaks: int = NEWEST  # vocabulary of the agent that is installed
    id: str = ""  # of the hardware; "": its agent can't tell, and so doesn't notice that its state is gone
    drift: int = 0  # of ten thousand
    booted_at: int = 0  # in the world's time
    boots: int = 1
    powered: bool = True
    scrapped: bool = False  # switched off for good
    asleep_until: int = 0  # suspended: nothing runs, the clock goes on
    woke_at: int = -FAR_MS
    unaware: bool = False  # it was suspended, and the agent that lived then hasn't run since
    slept: Agent | None = None  # that agent
    agent: Agent | None = None
    disk: Durable = field(default_factory=Durable)
    disk_boot: int = 0
    disk_full: bool = False
    persist_ms: int = 1
    used: bool = False  # a kit has started something since it booted
    occupied: set[Tag] = field(default_factory=set)
    working: set[Tag] = field(default_factory=set)
    bites_at: int | None = None  # its lifeline, in the world's time; None: nothing runs on authority
    left_running: tuple[Register, ...] = ()  # as an agent has noted it for the next one
    watched: bool = False  # somebody looks whether that is due
    slow: int = 1  # kits take so many times longer
    # Whom its configuration means by each node, where machines of one name follow each other.
    knows: dict[NodeId, Machine] | None = None

    def means(self, other: Machine) -> bool:
        """Does it speak to that machine, and hear it?"""
        return self.knows is None or self.knows.get(other.name) is other

    def clock(self, now: int) -> Instant:
        """CLOCK_BOOTTIME here."""
        gone = now - self.booted_at
        return Instant(FIRST_MS + gone * (10_000 + self.drift) // 10_000)

    def when(self, at: Instant) -> int:
        """The world's first millisecond in which this clock shows `at`."""
        speed = 10_000 + self.drift
        return self.booted_at + ((at - FIRST_MS) * 10_000 + speed - 1) // speed

    def is_run_by(self, agent: Agent) -> bool:
        """Does this agent still live? Ask anew after whatever may have ended it."""
        return self.agent is agent

    def runs(self, tags: frozenset[Tag]) -> bool:
        """May any of these run here?"""
        return not tags.isdisjoint(self.occupied)
