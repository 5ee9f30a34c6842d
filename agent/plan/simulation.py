"""A cluster of copies in virtual time. Each node decides by `Node.step`, as ever; nothing outside is touched.

What the nodes want done goes as it is known to go: kits take as long as before; disks, the arbiter and fences
work, unless the copies say that one of them doesn't.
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
LOOK_MS = 50  # until a node sees that what a new configuration changes is out of service
REQUEST = RequestId("plan")
UNMENDABLE = (
    Action.CHECK,
    Action.RESTORE,
    Action.RECOVER,
)  # what fails of a resource that is broken for good


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """All that one node knew at one moment."""

    state: NodeState
    at: Instant  # by its clock
    incarnation: int  # of its agent


@dataclass(eq=False)
class SimulatedNode:
    """One node's copy, as it goes on."""

    name: NodeId
    node: Node
    incarnation: int
    began: Instant  # its clock when the rehearsal begins
    working: set[Tag]
    deaf_to: frozenset[tuple[PathId, NodeId]]  # paths from peers that are down already
    spoke_at: int = 0
    due: int = 0  # its next tick
    actions: dict[ActionId, tuple[Tag, Action]] = field(default_factory=dict)

    def clock(self, now: int) -> Instant:
        """CLOCK_BOOTTIME there."""
        return later(self.began, now)


class Rehearsal:
    """See the top of this file. Times are milliseconds since its beginning."""

    def __init__(self, snapshots: Mapping[NodeId, Snapshot], lengths: Lengths) -> None:
        """The states are used up."""
        self.now, self._lengths = 0, lengths
        self._agenda: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self.nodes = {name: _understudy(name, each) for name, each in snapshots.items()}
        self.left = dict[NodeId, SimulatedNode]()  # whose agents have ended cleanly; what they ran goes on
        self.notices: list[tuple[int, NodeId, Notice]] = []
        self.refused = ""  # why a command was
        self.news_at = 0
        self.behind = set[NodeId]()  # which have an earlier configuration in force than the one to come
        self._told = set[tuple[object, ...]]()
        self.broken: set[tuple[NodeId, Tag]] = set()
        self._cut: set[PathId] = set()
        self._store = _known_records(self.nodes.values())
        for each in self.nodes.values():
            self._take_up(each)
            self._beat(each)

    def begin(self, incident: Incident, asked: NodeId) -> None:
        """It happens now; a command is given to the node `asked`."""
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
                for each in list(self.nodes.values()):
                    self._tell(each, Retiring, (*incident.replaced, *incident.removed))
                    self._replace(each, incident)
            case _:
                self._tell(self.nodes[asked], CommandGiven, REQUEST, incident)

    @property
    def is_busy(self) -> bool:
        """Does any kit start or stop something?"""
        looks = (Action.CHECK, Action.REASSERT)
        return any(kind not in looks for each in self.nodes.values() for _, kind in each.actions.values())

    def play(self) -> Iterator[None]:
        """Go on for as long as somebody asks, an event at a time."""
        while self.nodes:
            first = min(self.nodes.values(), key=lambda each: each.due)
            if self._agenda[0][0] <= first.due:
                self.now, _, what, args = heapq.heappop(self._agenda)
                what(*args)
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
        """Nothing reaches a node that is dead."""
        if self.nodes.get(to.name) is not to:
            return
        for effect in to.node.step(kind(to.clock(self.now), *args)):
            self._carry_out(to, effect)
        to.due = max(self.now + 1, to.node.next_deadline() - to.began)

    def _carry_out(self, by: SimulatedNode, effect: Effect) -> None:  # noqa: C901, PLR0912 (one case each)
        match effect:
            case Persist(serial):
                if why := by.node.state.ownership.store_failed:
                    self._answer(DISK_MS, by, PersistFailed, serial, why)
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
                pass  # nobody asks a kit here

    def _note(self, by: NodeId, notice: Notice) -> None:
        """What is told again and again is no news."""
        self.notices.append((self.now, by, notice))
        about = by, notice.kind, notice.hierarchy, notice.tag, notice.peer, notice.action
        if about not in self._told:
            self._told.add(about)
            self.news_at = self.now

    # Between nodes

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
        state = sender.node.state
        said, life = state.published, sender.incarnation
        revision = said.revision if said is not None else None
        spoken = state.speaks, state.cluster.runs_ms
        self._tell(by, HeartbeatHeard, sender.name, path, life, answers, revision, *spoken)
        known = by.node.state.peers[sender.name].report
        if said is not None and (known is None or known.revision < said.revision):
            self._tell(by, ReportHeard, sender.name, life, said)

    def _send(self, by: SimulatedNode, to: NodeId, message: Message) -> None:
        peer = self.nodes.get(to)
        if peer is not None and self._ways(by, peer):
            self._answer(WAY_MS, peer, MessageHeard, by.name, message)

    # Outside

    def _ask_arbiter(self, by: SimulatedNode, asked: AskArbiter) -> None:
        """A store that replaces a record only on condition."""
        seat = by.node.state.quorum.seats[asked.hierarchy]
        if seat.arbiter.trouble:
            within_ms = by.node.state.cluster.heartbeat.dead_after_ms // 3
            unanswered = ArbiterOutcome.UNANSWERED, None, None, seat.arbiter.trouble
            self._answer(within_ms, by, ArbiterAnswered, asked.request, *unanswered)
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
        self._tell(by, FencingEnded, node, True, "it is off")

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
        why = "as planned" if outcome is Outcome.FAILED else ""
        self._tell(by, ActionFinished, action, outcome, why)

    def _outcome(self, by: SimulatedNode, tag: Tag, action: Action) -> Outcome:
        """Well, but for what is broken; a check that couldn't tell can't tell now."""
        if (by.name, tag) in self.broken and action in UNMENDABLE:
            return Outcome.FAILED
        if action is not Action.CHECK:
            return Outcome.OK
        lives = (each.resources.get(tag) for each in by.node.state.hierarchies.values())
        if any(life is not None and life.unknown_why for life in lives):
            return Outcome.UNKNOWN
        return Outcome.OK if tag in by.working else Outcome.FAILED

    def _break(self, tag: Tag) -> None:
        """Half an interval before its next check: on average it is found so late."""
        for each in self.nodes.values():
            if tag not in each.working:
                continue
            each.working.discard(tag)
            self.broken.add((each.name, tag))
            for machine in each.node.parts.machines.values():
                if (life := machine.life.resources.get(tag)) is not None:
                    interval_ms = machine.spec_of(tag).check_interval_ms
                    life.check_at = later(each.began, self.now + interval_ms // 2)

    def _replace(self, by: SimulatedNode, new: ConfigReplaced) -> None:
        """Once nobody runs any more what another configuration changes."""
        gone = (*new.replaced, *new.removed)
        if any(each.node.parts.resource_is_active(tag) for each in self.nodes.values() for tag in gone):
            self._later(LOOK_MS, self._replace, by, new)
            return
        self._tell(by, ConfigLoaded, new.cluster, new.replaced, new.grown, new.altered)
        self.behind.discard(by.name)

    # The beginning

    def _take_up(self, by: SimulatedNode) -> None:
        """What was under way when the copy was made ends here, too."""
        state = by.node.state
        if state.ownership.durable_serial < state.ownership.serial and not state.ownership.store_failed:
            self._answer(DISK_MS, by, Persisted, state.ownership.serial)
        for name, seat in state.quorum.seats.items():
            if seat.arbiter.asked:  # nobody knows what became of it: it is asked anew
                held = self._store.get(name, (None, None))
                self._answer(
                    ARBITER_MS, by, ArbiterAnswered, seat.arbiter.asked, ArbiterOutcome.CONFLICT, *held
                )
        if state.outside.asked_at is not None:
            self._probe(by)
        for node, fence in state.fences.items():
            if fence.under_way:
                self._later(self._lengths.fence.ms, self._fence, by, node)
        for life in state.hierarchies.values():
            for tag, resource in life.resources.items():
                if resource.running is not None:
                    self._go_on(by, tag, resource.running)

    def _go_on(self, by: SimulatedNode, tag: Tag, running: RunningAction) -> None:
        by.actions[running.id] = tag, running.action
        left_ms = self._lengths.of(by.name, tag, running.action).ms - (by.began - running.since)
        self._later(left_ms, self._end, by, running.id, Outcome.CANCELLED if running.cancelled else None)


def _understudy(name: NodeId, copy: Snapshot) -> SimulatedNode:
    lives = [life for each in copy.state.hierarchies.values() for life in each.resources.items()]
    return SimulatedNode(
        name,
        Node(copy.state),
        copy.incarnation,
        began=max(copy.at, copy.state.stepped_at),
        working={tag for tag, life in lives if life.activity is Activity.ACTIVE and not life.failed_why},
        deaf_to=frozenset(
            (path, peer)
            for peer, life in copy.state.peers.items()
            for path, way in life.paths.items()
            if way.state is PathState.DOWN
        ),
    )


Held = tuple[ArbiterRecord, str] | tuple[None, None]


def _known_records(nodes: Iterable[SimulatedNode]) -> dict[HierarchyId, Held]:
    """What the arbiter holds, as the node knows that read it last."""
    found = dict[HierarchyId, tuple[int, Held]]()
    for each in nodes:
        for name, seat in each.node.state.quorum.seats.items():
            life = seat.arbiter
            if life.read and life.record is not None and life.version is not None:
                age_ms = each.began - life.known_at
                if name not in found or age_ms < found[name][0]:
                    found[name] = age_ms, (life.record, life.version)
    return {name: held for name, (_, held) in found.items()}
