"""A discrete-event simulation of the cluster, started from snapshots of the nodes' states.

Each simulated node makes its decisions with the real `Node.step`, and nothing outside the simulation is
changed. Kit actions take as long as they did in the past. Disks, the arbiter and fencing work, unless a
snapshot shows that one of them is failing.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.core.effects import (
    Answer,
    AskArbiter,
    CancelAction,
    Effect,
    Fence,
    FenceMyself,
    Notice,
    Notify,
    Persist,
    ProbeOutside,
    Publish,
    SayGoodbye,
    Send,
    StartAction,
)
from agent.core.enums import Action, ArbiterOutcome, Outcome, PathState
from agent.core.events import (
    ActionFinished,
    ArbiterAnswered,
    CommandGiven,
    ConfigLoaded,
    Departing,
    Event,
    FencingEnded,
    HeartbeatHeard,
    MessageHeard,
    OutsideProbed,
    PeerLeft,
    Persisted,
    PersistFailed,
    ReportHeard,
    Retiring,
    Stopping,
    Tick,
)
from agent.core.ids import ActionId, HierarchyId, Instant, NodeId, PathId, RequestId, Tag, later
from agent.core.messages import ArbiterRecord, Message
from agent.core.node import Node
from agent.core.state import Activity, NodeState, RunningAction
from agent.plan.durations import Lengths
from agent.plan.incidents import (
    AgentStops,
    ConfigReplaced,
    Incident,
    NodeLeaves,
    NodeLost,
    PathLost,
    ResourceFailed,
)

WAY_MS, DISK_MS, ARBITER_MS, PROBE_MS = 1, 5, 20, 20
LOOK_MS = 50  # how often a node polls whether the resources that a new configuration changes have stopped
REQUEST = RequestId("plan")
# The actions that fail on a permanently broken resource.
UNMENDABLE = (Action.CHECK, Action.RESTORE, Action.RECOVER)


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """A copy of one node's complete state at one instant."""

    state: NodeState
    at: Instant  # on that node's clock
    incarnation: int  # the incarnation of that node's agent


@dataclass(eq=False)
class SimulatedNode:
    """One node in the simulation: its core, its clock offset and its simulated resources."""

    name: NodeId
    node: Node
    incarnation: int
    began: Instant  # the node's clock at the start of the simulation
    working: set[Tag]
    deaf_to: frozenset[tuple[PathId, NodeId]]  # the (path, peer) pairs that were already down in the snapshot
    spoke_at: int = 0
    due: int = 0  # the simulation time of its next tick
    actions: dict[ActionId, tuple[Tag, Action]] = field(default_factory=dict)

    def clock(self, now: int) -> Instant:
        """Convert the simulation time `now` to this node's CLOCK_BOOTTIME."""
        return later(self.began, now)


class Rehearsal:
    """A simulated cluster that delivers events to each node's core and emulates the resulting effects.

    Times are milliseconds since the start of the simulation.
    """

    def __init__(self, snapshots: Mapping[NodeId, Snapshot], lengths: Lengths) -> None:
        """Start the simulation from `snapshots`, whose states it modifies in place."""
        self.now, self._lengths = 0, lengths
        self._agenda: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self.nodes = {name: _understudy(name, snapshot) for name, snapshot in snapshots.items()}
        # Nodes whose agent stopped cleanly; their services keep running.
        self.left = dict[NodeId, SimulatedNode]()
        self.notices: list[tuple[int, NodeId, Notice]] = []
        self.refused = ""  # the reason why the simulated command was rejected, or ""
        self.news_at = 0
        self.behind = set[NodeId]()  # nodes that have not activated the new configuration yet
        self._told = set[tuple[object, ...]]()
        self.broken: set[tuple[NodeId, Tag]] = set()
        self._cut: set[PathId] = set()
        self._store = _known_records(self.nodes.values())
        for simulated in self.nodes.values():
            self._take_up(simulated)
            self._beat(simulated)

    def begin(self, incident: Incident, asked: NodeId) -> None:
        """Inject an incident at the current time. An operator's command is delivered to node `receiver`."""
        match incident:
            case NodeLost(node):
                self.nodes.pop(node, None)
            case PathLost(path):
                self._cut.add(path)
            case ResourceFailed(tag):
                self._break(tag)
            case NodeLeaves(node):
                self._tell(self.nodes[node], Departing)
            case AgentStops(node):
                self._tell(self.nodes[node], Stopping)
            case ConfigReplaced():
                self.behind = set(self.nodes)
                for simulated in list(self.nodes.values()):
                    self._tell(simulated, Retiring, (*incident.replaced, *incident.removed))
                    self._replace(simulated, incident)
            case _:
                self._tell(self.nodes[asked], CommandGiven, REQUEST, incident)

    @property
    def is_busy(self) -> bool:
        """Return whether any node is starting, stopping or recovering a resource."""
        routine = (Action.CHECK, Action.REASSERT)
        return any(
            kind not in routine for simulated in self.nodes.values() for _, kind in simulated.actions.values()
        )

    def play(self) -> Iterator[None]:
        """Process one event per iteration, until the caller stops iterating or no node is left."""
        while self.nodes:
            first = min(self.nodes.values(), key=lambda simulated: simulated.due)
            if self._agenda[0][0] <= first.due:
                self.now, _, callback, args = heapq.heappop(self._agenda)
                callback(*args)
            else:
                self.now = first.due
                self._tell(first, Tick)
            yield

    # Events

    def _later(self, ms: int, what: Callable[..., None], *args: Any) -> None:
        self._sequence += 1
        heapq.heappush(self._agenda, (self.now + max(ms, 0), self._sequence, what, args))

    def _answer(self, ms: int, to: SimulatedNode, kind: Callable[..., Event], *args: Any) -> None:
        self._later(ms, self._tell, to, kind, *args)

    def _tell(self, to: SimulatedNode, kind: Callable[..., Event], *args: Any) -> None:
        """Deliver an event to a node, if it is still running, and emulate the resulting effects."""
        if self.nodes.get(to.name) is not to:
            return
        for effect in to.node.step(kind(to.clock(self.now), *args)):
            self._carry_out(to, effect)
        to.due = max(self.now + 1, to.node.next_deadline() - to.began)

    def _carry_out(self, by: SimulatedNode, effect: Effect) -> None:  # noqa: C901, PLR0912 (one case each)
        match effect:
            case Persist(serial):
                if error := by.node.state.ownership.store_failed:
                    self._answer(DISK_MS, by, PersistFailed, serial, error)
                else:
                    self._answer(DISK_MS, by, Persisted, serial)
            case Publish():
                self._speak(by)
            case Send(to, message):
                self._send(by, to, message)
            case AskArbiter():
                self._ask_arbiter(by, effect)
            case ProbeOutside():
                self._probe(by)
            case Fence(node):
                self._later(self._lengths.fence.ms, self._fence, by, node)
            case FenceMyself():
                self.nodes.pop(by.name, None)
            case SayGoodbye():
                self.left[by.name] = self.nodes.pop(by.name)
                for peer in self.nodes.values():
                    self._answer(WAY_MS, peer, PeerLeft, by.name, by.incarnation)
            case StartAction():
                self._start(by, effect)
            case CancelAction(action):
                self._later(WAY_MS, self._end, by, action, Outcome.CANCELLED)
            case Answer():
                self.refused = "" if effect.accepted else effect.text
            case Notify(notice):
                self._note(by.name, notice)
            case _:
                pass  # The simulation sends no commands to kits.

    def _note(self, by: NodeId, notice: Notice) -> None:
        """Record a notice. Only the first of several similar notices counts as progress."""
        self.notices.append((self.now, by, notice))
        key = by, notice.kind, notice.hierarchy, notice.tag, notice.peer, notice.action
        if key not in self._told:
            self._told.add(key)
            self.news_at = self.now

    # Network

    def _beat(self, by: SimulatedNode) -> None:
        if self.nodes.get(by.name) is by:
            self._speak(by)
            self._later(by.node.state.cluster.heartbeat.interval_ms, self._beat, by)

    def _speak(self, by: SimulatedNode) -> None:
        by.spoke_at = self.now
        for peer in self.nodes.values():
            if peer is not by and by.name in peer.node.state.peers:
                for path in self._ways(by, peer):
                    self._later(WAY_MS, self._hear, peer, by, path, peer.clock(peer.spoke_at))

    def _ways(self, by: SimulatedNode, to: SimulatedNode) -> list[PathId]:
        paths = (path.name for path in to.node.state.cluster.paths)
        return [path for path in paths if path not in self._cut and (path, by.name) not in to.deaf_to]

    def _hear(self, by: SimulatedNode, sender: SimulatedNode, path: PathId, answers: Instant) -> None:
        """Deliver a heartbeat from `sender`, followed by its report if the receiver lacks that revision."""
        state = sender.node.state
        report, incarnation = state.published, sender.incarnation
        revision = report.revision if report is not None else None
        announced = state.speaks, state.cluster.runs_ms
        self._tell(by, HeartbeatHeard, sender.name, path, incarnation, answers, revision, *announced)
        known_report = by.node.state.peers[sender.name].report
        if report is not None and (known_report is None or known_report.revision < report.revision):
            self._tell(by, ReportHeard, sender.name, incarnation, report)

    def _send(self, by: SimulatedNode, to: NodeId, message: Message) -> None:
        peer = self.nodes.get(to)
        if peer is not None and self._ways(by, peer):
            self._answer(WAY_MS, peer, MessageHeard, by.name, message)

    # Arbiter, isolation check and fencing

    def _ask_arbiter(self, by: SimulatedNode, asked: AskArbiter) -> None:
        """Emulate the arbiter as a compare-and-swap store, unless it was already failing for this node."""
        election = by.node.state.quorum.seats[asked.hierarchy]
        if election.arbiter.trouble:
            timeout_ms = by.node.state.cluster.heartbeat.dead_after_ms // 3
            unanswered = ArbiterOutcome.UNANSWERED, None, None, election.arbiter.trouble
            self._answer(timeout_ms, by, ArbiterAnswered, asked.request, *unanswered)
            return
        record, version = self._store.get(asked.hierarchy, (None, None))
        outcome = ArbiterOutcome.OK
        if asked.write is not None and asked.expected != version:
            outcome = ArbiterOutcome.CONFLICT
        elif asked.write is not None:
            self._sequence += 1
            record, version = self._store[asked.hierarchy] = asked.write, f"plan {self._sequence}"
        self._answer(ARBITER_MS, by, ArbiterAnswered, asked.request, outcome, record, version)

    def _probe(self, by: SimulatedNode) -> None:
        reached = 0 if by.node.state.outside.cut_off else 1
        self._answer(PROBE_MS, by, OutsideProbed, reached, 1)

    def _fence(self, by: SimulatedNode, node: NodeId) -> None:
        self.nodes.pop(node, None)
        self._tell(by, FencingEnded, node, True, "the node is powered off")

    # Kits

    def _start(self, by: SimulatedNode, start: StartAction) -> None:
        by.actions[start.id] = start.tag, start.action
        if start.action not in (Action.CHECK, Action.REASSERT, Action.RESTORE):
            by.working.discard(start.tag)
        self._later(self._lengths.of(by.name, start.tag, start.action).ms, self._end, by, start.id)

    def _end(self, by: SimulatedNode, action: ActionId, outcome: Outcome | None = None) -> None:
        if action not in by.actions:
            return
        tag, kind = by.actions.pop(action)
        outcome = outcome or self._outcome(by, tag, kind)
        if outcome is Outcome.OK and kind in (Action.RESTORE, Action.RECOVER):
            by.working.add(tag)
        detail = "simulated failure" if outcome is Outcome.FAILED else ""
        self._tell(by, ActionFinished, action, outcome, detail)

    def _outcome(self, by: SimulatedNode, tag: Tag, action: Action) -> Outcome:
        """Return the simulated result of an action.

        Actions succeed unless the resource is broken. A check fails if the resource is not running, and stays
        inconclusive if it was inconclusive before.
        """
        if (by.name, tag) in self.broken and action in UNMENDABLE:
            return Outcome.FAILED
        if action is not Action.CHECK:
            return Outcome.OK
        records = (hierarchy.resources.get(tag) for hierarchy in by.node.state.hierarchies.values())
        if any(record is not None and record.unknown_why for record in records):
            return Outcome.UNKNOWN
        return Outcome.OK if tag in by.working else Outcome.FAILED

    def _break(self, tag: Tag) -> None:
        """Break a resource half an interval before its next check, which is the average detection delay."""
        for simulated in self.nodes.values():
            if tag not in simulated.working:
                continue
            simulated.working.discard(tag)
            self.broken.add((simulated.name, tag))
            for machine in simulated.node.parts.machines.values():
                if (record := machine.life.resources.get(tag)) is not None:
                    interval_ms = machine.spec_of(tag).check_interval_ms
                    record.check_at = later(simulated.began, self.now + interval_ms // 2)

    def _replace(self, by: SimulatedNode, new: ConfigReplaced) -> None:
        """Activate the new configuration on a node once no node runs a replaced or removed resource."""
        affected = (*new.replaced, *new.removed)
        if any(
            simulated.node.parts.resource_is_active(tag)
            for simulated in self.nodes.values()
            for tag in affected
        ):
            self._later(LOOK_MS, self._replace, by, new)
            return
        self._tell(by, ConfigLoaded, new.cluster, new.replaced, new.grown, new.altered)
        self.behind.discard(by.name)

    # Initialization

    def _take_up(self, by: SimulatedNode) -> None:
        """Schedule the completion of every operation that was in progress when the snapshot was taken."""
        state = by.node.state
        if state.ownership.durable_serial < state.ownership.serial and not state.ownership.store_failed:
            self._answer(DISK_MS, by, Persisted, state.ownership.serial)
        for name, election in state.quorum.seats.items():
            # The result of the request is unknown, so a conflict makes the node repeat it.
            if election.arbiter.asked:
                stored = self._store.get(name, (None, None))
                self._answer(
                    ARBITER_MS, by, ArbiterAnswered, election.arbiter.asked, ArbiterOutcome.CONFLICT, *stored
                )
        if state.outside.asked_at is not None:
            self._probe(by)
        for node, fence in state.fences.items():
            if fence.under_way:
                self._later(self._lengths.fence.ms, self._fence, by, node)
        for hierarchy in state.hierarchies.values():
            for tag, resource in hierarchy.resources.items():
                if resource.running is not None:
                    self._go_on(by, tag, resource.running)

    def _go_on(self, by: SimulatedNode, tag: Tag, running: RunningAction) -> None:
        by.actions[running.id] = tag, running.action
        left_ms = self._lengths.of(by.name, tag, running.action).ms - (by.began - running.since)
        self._later(left_ms, self._end, by, running.id, Outcome.CANCELLED if running.cancelled else None)


def _understudy(name: NodeId, copy: Snapshot) -> SimulatedNode:
    """Create a simulated node from a snapshot of a real node."""
    records = [
        entry for hierarchy in copy.state.hierarchies.values() for entry in hierarchy.resources.items()
    ]
    return SimulatedNode(
        name,
        Node(copy.state),
        copy.incarnation,
        began=max(copy.at, copy.state.stepped_at),
        working={
            tag for tag, record in records if record.activity is Activity.ACTIVE and not record.failed_why
        },
        deaf_to=frozenset(
            (path, peer)
            for peer, peer_state in copy.state.peers.items()
            for path, path_record in peer_state.paths.items()
            if path_record.state is PathState.DOWN
        ),
    )


Held = tuple[ArbiterRecord, str] | tuple[None, None]


def _known_records(nodes: Iterable[SimulatedNode]) -> dict[HierarchyId, Held]:
    """Return the arbiter's record for each hierarchy, taken from the node that read it most recently."""
    newest = dict[HierarchyId, tuple[int, Held]]()
    for simulated in nodes:
        for name, election in simulated.node.state.quorum.seats.items():
            arbiter = election.arbiter
            if arbiter.read and arbiter.record is not None and arbiter.version is not None:
                age_ms = simulated.began - arbiter.known_at
                if name not in newest or age_ms < newest[name][0]:
                    newest[name] = age_ms, (arbiter.record, arbiter.version)
    return {name: stored for name, (_, stored) in newest.items()}
