"""The state of one simulated host: its clock, disk, self-fence timer, resources and agent process.

Resources are tracked pessimistically. A resource is `occupied` (it may be running) from the start of a
restore until a remove succeeds or the host loses power. It is `working` only from a successful restore until
the next failure or action that disturbs it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agent.core.authority.standing_grants import StandingGrants
from agent.core.effects import DurableState, Effect, Persist, StartAction
from agent.core.events import Event
from agent.core.ids import NEVER, ActionId, Instant, NodeId, PathId, Tag
from agent.core.incremental.batching import Batcher
from agent.core.messages import Register, Report
from agent.core.model import Cluster
from agent.core.node import Node
from agent.core.protocol_version import CURRENT_VERSION

BOOT_CLOCK_MS: Final = 1_000  # The value of a host's clock at boot.
MAX_TRACKED_HEARTBEATS: Final = (
    6  # The number of (path, incarnation) pairs that are remembered for each peer.
)
FAR_FUTURE_MS: Final = 1 << 60  # A time that no simulation reaches.


@dataclass(frozen=True)
class HeartbeatStamp:
    """The identity of a heartbeat: the sender's incarnation, its clock at send time and a sequence number."""

    incarnation: int
    sent: Instant
    counter: int


@dataclass(eq=False)
class ReceivedHeartbeat:
    """The newest heartbeat that was received from one incarnation of a peer on one comm path."""

    path: PathId
    stamp: HeartbeatStamp
    at: Instant


@dataclass(eq=False)
class PeerSession:
    """One agent's heartbeat state for one peer, modelled on `agent.comm.paths`."""

    newest: list[ReceivedHeartbeat] = field(default_factory=list)
    incarnation: int | None = None  # The peer's current incarnation.
    left: bool = False
    newest_echo_at: Instant = NEVER
    confirmed_at: dict[PathId, Instant] = field(default_factory=dict)
    known: tuple[int, int] = (0, 0)  # The incarnation and revision of the newest report.

    def record_heartbeat(self, path: PathId, stamp: HeartbeatStamp, at: Instant) -> bool:
        """Record a received heartbeat. Return False if it is a duplicate or a newer one was already
        received.
        """
        for entry in self.newest:
            if entry.stamp.incarnation == stamp.incarnation and entry.path == path:
                if entry.stamp.counter >= stamp.counter:
                    return False
                entry.stamp, entry.at = stamp, at
                return True
        self.newest = [*self.newest, ReceivedHeartbeat(path, stamp, at)][-MAX_TRACKED_HEARTBEATS:]
        return True


@dataclass(eq=False)
class Agent:
    """One run of a simulated agent process, from its start to its exit."""

    build_node: Callable[[], Node]  # Builds a new copy of the core in its initial state.
    node: Node
    incarnation: int
    sessions: dict[NodeId, PeerSession]
    # Every step so far, if `FinalChecker` is in use.
    history: list[tuple[Event, list[Effect]]] = field(default_factory=list)
    standing_grants: StandingGrants = field(default_factory=StandingGrants)
    batcher: Batcher = field(default_factory=Batcher)
    report: Report | None = None
    goodbye_delay_ms: int = 0  # The delay before the goodbye. See `World.stop`.
    leaving: bool = False
    counter: int = 0
    actions: dict[ActionId, StartAction] = field(default_factory=dict)
    to_persist: Persist | None = None
    writing: bool = False
    deadline: Instant = NEVER  # The core's next deadline, by the host's clock.
    tick_due: int = FAR_FUTURE_MS  # The simulation time of the next scheduled tick.
    stopped_until: int = 0  # The end of a SIGSTOP, during which the host keeps running.


@dataclass(eq=False)
class Machine:
    """One simulated host, which outlives the agent processes that run on it."""

    name: NodeId
    cluster: Cluster  # The configuration file that a starting agent reads.
    protocol_version: int = CURRENT_VERSION  # The protocol version of the installed agent.
    # The hardware id. If it is empty (unknown), the agent cannot detect that it has lost its state.
    id: str = ""
    drift: int = 0  # The clock drift in parts per 10,000.
    booted_at: int = 0  # In simulation time.
    boots: int = 1
    powered: bool = True
    decommissioned: bool = False  # The host is powered off permanently.
    asleep_until: int = 0  # The end of a suspension, during which only the clock runs.
    woke_at: int = -FAR_FUTURE_MS
    suspend_unnoticed: bool = (
        False  # The host was suspended, and the agent of that time has not taken a step since.
    )
    suspended_agent: Agent | None = None  # The agent that was running when the host was suspended.
    agent: Agent | None = None
    disk: DurableState = field(default_factory=DurableState)
    disk_boot: int = 0
    disk_full: bool = False
    persist_ms: int = 1
    has_started_resources: bool = False  # A kit has started a resource since the last boot.
    occupied: set[Tag] = field(default_factory=set)
    working: set[Tag] = field(default_factory=set)
    # The resources that were started behind the cluster's back, and that it has neither adopted nor stopped.
    strays: set[Tag] = field(default_factory=set)
    # The simulation time at which the self-fence timer expires, or None if the timer is disarmed.
    self_fence_at: int | None = None
    # The unattended hierarchies that an agent has saved for its successor.
    left_running: tuple[Register, ...] = ()
    expiry_check_scheduled: bool = False  # An expiry check of the self-fence timer is scheduled.
    slow: int = 1  # The factor by which kit actions take longer.
    # The host that each node name refers to in this host's configuration. It is set only in simulations in
    # which a host can be replaced by another one with the same name.
    known_hosts: dict[NodeId, Machine] | None = None

    def recognizes(self, other: Machine) -> bool:
        """Return whether this host's configuration refers to `other`, so that it exchanges messages with that
        host.
        """
        return self.known_hosts is None or self.known_hosts.get(other.name) is other

    def clock(self, now: int) -> Instant:
        """Return this host's CLOCK_BOOTTIME at the simulation time `now`."""
        uptime_ms = now - self.booted_at
        return Instant(BOOT_CLOCK_MS + uptime_ms * (10_000 + self.drift) // 10_000)

    def simulation_time(self, at: Instant) -> int:
        """Return the first simulation time at which this host's clock shows `at`."""
        speed = 10_000 + self.drift
        return self.booted_at + ((at - BOOT_CLOCK_MS) * 10_000 + speed - 1) // speed

    def is_run_by(self, agent: Agent) -> bool:
        """Return whether `agent` is still running on this host. Check again after any call that can end the
        agent.
        """
        return self.agent is agent

    def runs(self, tags: frozenset[Tag]) -> bool:
        """Return whether any of these resources may be running on this host."""
        return not tags.isdisjoint(self.occupied)
