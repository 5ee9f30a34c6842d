"""The state of one simulated host: its clock, disk, self-fence timer, resources and agent process.

Resources are tracked pessimistically. A resource is `occupied` (it may be running) from the start of a
restore until a remove succeeds or the host loses power. It is `working` only from a successful restore until
the next failure or action that disturbs it.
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

FIRST_MS: Final = 1_000  # The value of a host's clock at boot.
MOST_HEARD: Final = 6  # The number of (path, incarnation) pairs that are remembered for each peer.
FAR_MS: Final = 1 << 60  # A time that no simulation reaches.


@dataclass(frozen=True)
class Stamp:
    """The identity of a heartbeat: the sender's incarnation, its clock at send time and a sequence number."""

    incarnation: int
    sent: Instant
    counter: int


@dataclass(eq=False)
class Heard:
    """The newest heartbeat that was received from one incarnation of a peer on one comm path."""

    path: PathId
    stamp: Stamp
    at: Instant


@dataclass(eq=False)
class Session:
    """One agent's heartbeat state for one peer, modelled on `agent.comm.paths`."""

    newest: list[Heard] = field(default_factory=list)
    incarnation: int | None = None  # The peer's current incarnation.
    left: bool = False
    answered: Instant = NEVER
    counted: dict[PathId, Instant] = field(default_factory=dict)
    known: tuple[int, int] = (0, 0)  # The incarnation and revision of the newest report.

    def take(self, path: PathId, stamp: Stamp, at: Instant) -> bool:
        """Record a received heartbeat. Return False if it is a duplicate or a newer one was already
        received.
        """
        for entry in self.newest:
            if entry.stamp.incarnation == stamp.incarnation and entry.path == path:
                if entry.stamp.counter >= stamp.counter:
                    return False
                entry.stamp, entry.at = stamp, at
                return True
        self.newest = [*self.newest, Heard(path, stamp, at)][-MOST_HEARD:]
        return True


@dataclass(eq=False)
class Agent:
    """One run of a simulated agent process, from its start to its exit."""

    begin: Callable[[], Node]  # Builds a new copy of the core in its initial state.
    node: Node
    incarnation: int
    sessions: dict[NodeId, Session]
    # Every step so far, if `FinalChecker` is in use.
    life: list[tuple[Event, list[Effect]]] = field(default_factory=list)
    report: Report | None = None
    stays_ms: int = 0  # The delay before the goodbye. See `World.stop`.
    leaving: bool = False
    counter: int = 0
    actions: dict[ActionId, StartAction] = field(default_factory=dict)
    to_persist: Persist | None = None
    writing: bool = False
    deadline: Instant = NEVER  # The core's next deadline, by the host's clock.
    tick_due: int = FAR_MS  # The simulation time of the next scheduled tick.
    stopped_until: int = 0  # The end of a SIGSTOP, during which the host keeps running.


@dataclass(eq=False)
class Machine:
    """One simulated host, which outlives the agent processes that run on it."""

    name: NodeId
    cluster: Cluster  # The configuration file that a starting agent reads.
    speaks: int = NEWEST  # The protocol version of the installed agent.
    # The hardware id. If it is empty (unknown), the agent cannot detect that it has lost its state.
    id: str = ""
    drift: int = 0  # The clock drift in parts per 10,000.
    booted_at: int = 0  # In simulation time.
    boots: int = 1
    powered: bool = True
    scrapped: bool = False  # The host is powered off permanently.
    asleep_until: int = 0  # The end of a suspension, during which only the clock runs.
    woke_at: int = -FAR_MS
    unaware: bool = False  # The host was suspended, and the agent of that time has not taken a step since.
    slept: Agent | None = None  # The agent that was running when the host was suspended.
    agent: Agent | None = None
    disk: Durable = field(default_factory=Durable)
    disk_boot: int = 0
    disk_full: bool = False
    persist_ms: int = 1
    used: bool = False  # A kit has started a resource since the last boot.
    occupied: set[Tag] = field(default_factory=set)
    working: set[Tag] = field(default_factory=set)
    # The simulation time at which the self-fence timer expires, or None if the timer is disarmed.
    bites_at: int | None = None
    # The unattended hierarchies that an agent has saved for its successor.
    left_running: tuple[Register, ...] = ()
    watched: bool = False  # An expiry check of the self-fence timer is scheduled.
    slow: int = 1  # The factor by which kit actions take longer.
    # The host that each node name refers to in this host's configuration. It is set only in simulations in
    # which a host can be replaced by another one with the same name.
    knows: dict[NodeId, Machine] | None = None

    def means(self, other: Machine) -> bool:
        """Return whether this host's configuration refers to `other`, so that it exchanges messages with that
        host.
        """
        return self.knows is None or self.knows.get(other.name) is other

    def clock(self, now: int) -> Instant:
        """Return this host's CLOCK_BOOTTIME at the simulation time `now`."""
        uptime_ms = now - self.booted_at
        return Instant(FIRST_MS + uptime_ms * (10_000 + self.drift) // 10_000)

    def when(self, at: Instant) -> int:
        """Return the first simulation time at which this host's clock shows `at`."""
        speed = 10_000 + self.drift
        return self.booted_at + ((at - FIRST_MS) * 10_000 + speed - 1) // speed

    def is_run_by(self, agent: Agent) -> bool:
        """Return whether `agent` is still running on this host. Check again after any call that can end the
        agent.
        """
        return self.agent is agent

    def runs(self, tags: frozenset[Tag]) -> bool:
        """Return whether any of these resources may be running on this host."""
        return not tags.isdisjoint(self.occupied)
