"""A cluster model that is small enough for exhaustive search: two nodes, an arbiter and one hierarchy.

Every asynchronous operation is an item in flight: a heartbeat, a message, an arbiter request or response, or
a disk write. By default, the oldest item arrives next. When none is left, time advances by one heartbeat
interval, which is a quarter of `dead_after`. Every other transition is a deviation. `deviations` lists them,
and `search` explores them all.

A third host can replace one of the two nodes. Two voter lists are then active for a while, and each agent
activates the newer one as soon as its core accepts the change.

Resources stop when their node self-fences or its guardian resets it.

Invariants, checked after each step:
- At most one node believes that it has authority.
- A node restores the resource only while it has authority and the resource runs on no other host.
"""

import io
import pickle
from dataclasses import dataclass, field, replace
from typing import Any

from agent.core.authority.contract import AuthorityStatus
from agent.core.effects import (
    AskArbiter,
    DurableState,
    Effect,
    FenceMyself,
    Persist,
    Publish,
    Send,
    StartAction,
)
from agent.core.enums import Action, ArbiterOutcome, Outcome, Quorum
from agent.core.events import (
    ActionFinished,
    ArbiterAnswered,
    Event,
    HeartbeatHeard,
    MessageHeard,
    Persisted,
    ReportHeard,
    Tick,
)
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, PathId, Tag
from agent.core.messages import ArbiterRecord, Report
from agent.core.model import Cluster, CommPath, Heartbeat, Hierarchy, Resource
from agent.core.node import Node
from agent.core.protocol_version import CURRENT_VERSION
from agent.core.state import NodeState

A, B = NodeId("a"), NodeId("b")
NEW_B = NodeId("b2")  # The host that replaces `b`.
MACHINES = (A, B, NEW_B)
NAMES = {A: A, B: B, NEW_B: B}
HIERARCHY, PATH = HierarchyId("h"), PathId("p")
GRANT_MS, STEP_MS = 1_000, 250
CLUSTER = Cluster(
    name="small",
    nodes=(A, B),
    paths=(CommPath(name=PATH, priority=1),),
    hierarchies=(
        Hierarchy(
            name=HIERARCHY,
            resources=(Resource(tag=Tag("r"), kit="generic", check_interval_ms=0),),
            nodes=(A, B),
        ),
    ),
    heartbeat=Heartbeat(interval_ms=STEP_MS, dead_after_ms=GRANT_MS),
    quorum=Quorum.MAJORITY,
    arbiter=True,
    takeover_margin_ms=100,
    alone_ms=3 * GRANT_MS,
    startup_grace_ms=GRANT_MS,
    voters_mark="0",
)
CONFIGS = (CLUSTER, replace(CLUSTER, replaced=(B,), voters_mark="1"))
PEERS = ({A: B, B: A}, {A: NEW_B, NEW_B: A})  # Each host's peer under each of these configurations.

# The send time, the kind of item, the receiving host, the sending host and the payload.
InFlightItem = tuple[int, str, NodeId, NodeId, Any]


class InvariantError(AssertionError):
    """An error that reports a violated invariant in the exhaustive search."""


@dataclass
class SmallWorld:
    """The complete state of the two-node model, as plain data that the search can copy and compare."""

    drift: dict[NodeId, int]  # Each host's clock drift in parts per 1,000.
    now: int = 10_000
    states: dict[NodeId, NodeState] = field(default_factory=dict)  # Only for hosts that are powered on.
    newest: int = 0  # The index of the newest published configuration.
    active_configs: dict[NodeId, int] = field(  # The index of each agent's active configuration.
        default_factory=lambda: dict.fromkeys(MACHINES, 0)
    )
    incarnations: dict[NodeId, int] = field(default_factory=lambda: dict.fromkeys(MACHINES, 1))
    disks: dict[NodeId, DurableState] = field(default_factory=lambda: dict.fromkeys(MACHINES, DurableState()))
    reports: dict[NodeId, Report] = field(default_factory=dict)
    last_heartbeat: dict[NodeId, tuple[int, Instant] | None] = field(
        default_factory=lambda: dict.fromkeys(MACHINES, None)
    )
    in_flight: list[InFlightItem] = field(default_factory=list)  # The oldest item is first.
    # The key "a" is the link from `a` to its peer, and "a!" is the link between `a` and the arbiter.
    cut: dict[str, bool] = field(
        default_factory=lambda: {f"{machine}{way}": False for machine in MACHINES for way in ("", "!")}
    )
    record: ArbiterRecord | None = None
    version: int = 0
    running: dict[NodeId, bool] = field(default_factory=lambda: dict.fromkeys(MACHINES, False))
    # Each guardian's deadline, by its host's clock.
    self_fence_at: dict[NodeId, Instant] = field(default_factory=dict)

    def clock(self, me: NodeId) -> Instant:
        """Return the current time on the host's clock."""
        return Instant(self.now + self.now * self.drift[me] // 1_000)

    def peer(self, me: NodeId) -> NodeId:
        """Return the host that this host's active configuration names as its peer."""
        return PEERS[self.active_configs[me]][me]

    # Steps of a node

    def step(self, me: NodeId, event: Event) -> None:
        """Pass an event to the host's core, execute its effects and check the invariants. Kit actions take no
        time.
        """
        node = Node(self.states[me])
        todo = list(node.step(event))
        while todo:
            effect = todo.pop(0)
            if isinstance(effect, FenceMyself):
                self.power_cut(me)
                return
            todo += [
                follow_up
                for result in self._execute_effect(me, node, effect)
                for follow_up in node.step(result)
            ]
        if (deadline := node.context.self_fence_deadline()) > event.at:
            self.self_fence_at[me] = deadline
        if len(self._claiming()) > 1 and len(self.holders()) > 1:
            raise InvariantError(f"{' and '.join(self.holders())} have authority")

    def _execute_effect(self, me: NodeId, node: Node, effect: Effect) -> list[Event]:
        at = self.clock(me)
        match effect:
            case Persist():
                self.send("record", me, me, effect)
            case StartAction(id=action, action=Action.CHECK):
                return [ActionFinished(at, action, Outcome.OK if self.running[me] else Outcome.FAILED)]
            case StartAction(id=action, action=Action.RESTORE | Action.RECOVER):
                self._restore(me, node)
                return [ActionFinished(at, action, Outcome.OK)]
            case StartAction(id=action):
                self.running[me] = False
                return [ActionFinished(at, action, Outcome.OK)]
            case Publish(report):
                self.reports[me] = report
            case Send(_, message):
                self.send("message", self.peer(me), me, message)
            case AskArbiter():
                self.send("request", me, me, effect)
        return []

    def _restore(self, me: NodeId, node: Node) -> None:
        if node.context.authority.status(HIERARCHY, self.clock(me)) is not AuthorityStatus.HELD:
            raise InvariantError(f"{me} restores without authority")
        for other, runs in self.running.items():
            if runs and other != me:
                raise InvariantError(f"{me} restores what runs on {other}")
        self.running[me] = True

    # Transitions

    def send(self, kind: str, to: NodeId, sender: NodeId, payload: Any) -> None:
        """Put an item in flight unless its link is cut. An arbiter request on a cut link times out
        instead.
        """
        if kind == "record" or not self.cut[f"{sender}!" if kind in {"request", "answer"} else sender]:
            self.in_flight.append((self.now, kind, to, sender, payload))
        elif kind == "request":
            self._queue_timeout(to, payload)

    def start(self, me: NodeId, *, same_boot: bool) -> None:
        """Start a new agent on the host with the state on its disk, and drop the items addressed to the old
        agent.

        Pending arbiter requests of the old agent stay in flight and may still be applied.
        """
        self.in_flight = [
            (since, "late request" if kind == "request" and to == me else kind, to, sender, payload)
            for since, kind, to, sender, payload in self.in_flight
            if to != me or kind in {"request", "late request"}
        ]
        at, file = self.clock(me), CONFIGS[self.active_configs[me]]
        machine = "new" if me == NEW_B else ""
        node = Node.starting(NAMES[me], file, self.disks[me], at, same_boot=same_boot, machine=machine)
        self.states[me], self.last_heartbeat[me] = node.state, None
        self.incarnations[me] += 1
        self.step(me, Tick(at))

    def power_cut(self, me: NodeId) -> None:
        """Reset the host: its resource stops, and a new agent starts immediately."""
        self.running[me] = False
        self.self_fence_at[me] = FOREVER
        self.start(me, same_boot=False)

    def switch_off(self, me: NodeId) -> None:
        """Power the host off until a transition boots it."""
        self.power_cut(me)
        del self.states[me]

    def advance_time(self, frozen_host: NodeId | None = None) -> None:
        """Advance time by one heartbeat interval, and fire the guardians whose deadline has passed.

        Every agent except the one on `frozen_host` then processes a tick and sends a heartbeat.
        """
        self.now += STEP_MS
        on = [me for me in MACHINES if me in self.states]
        for me in on:
            if self.running[me] and self.self_fence_at[me] <= self.clock(me):
                self.power_cut(me)
        for me in on:
            if me != frozen_host:
                self.step(me, Tick(self.clock(me)))
                self._activate_newest_config(me)
                beat = (self.incarnations[me], self.clock(me), self.last_heartbeat[me], self.reports.get(me))
                self.send("beat", self.peer(me), me, beat)

    def _activate_newest_config(self, me: NodeId) -> None:
        """Restart the agent with the newest configuration if its core accepts the membership change."""
        if self.active_configs[me] < self.newest and me in PEERS[self.newest]:
            authority = Node(self.states[me]).context.authority
            if not authority.membership_change_rejection(CONFIGS[self.newest], self.clock(me)):
                self.active_configs[me] = self.newest
                self.start(me, same_boot=True)

    def toggle(self, *links: str) -> None:
        """Cut each link that is up, and restore each link that is cut. Items in flight are not affected."""
        for link in links:
            self.cut[link] = not self.cut[link]

    def lose(self, index: int) -> None:
        """Drop an item in flight. If it is an arbiter request or response, the client times out."""
        _, kind, to, _, payload = self.in_flight.pop(index)
        if kind in {"request", "answer"}:
            self._queue_timeout(to, payload)

    def deliver(self, index: int) -> None:
        """Deliver an item in flight, provided that its receiver is powered on and recognizes the sender."""
        _, kind, to, sender, payload = self.in_flight.pop(index)
        if kind == "late request":
            self._serve(payload)
        if to not in self.states or (sender != to and self.peer(to) != sender):
            return
        at = self.clock(to)
        match kind, payload:
            case "message", _:
                self.step(to, MessageHeard(at, NAMES[sender], payload))
            case "record", Persist(serial, durable):
                self.disks[to] = durable
                self.step(to, Persisted(at, serial))
            case "request", AskArbiter():
                self.send("answer", to, to, (payload.request, *self._serve(payload)))
            case "answer", (request, outcome, record, version):
                self.step(to, ArbiterAnswered(at, request, outcome, record, version))
            case "beat", (incarnation, sent, echo, report):
                self._receive_heartbeat(to, sender, incarnation, sent, echo, report)

    def _queue_timeout(self, me: NodeId, payload: Any) -> None:
        request = payload.request if isinstance(payload, AskArbiter) else payload[0]
        self.in_flight.append((self.now, "answer", me, me, (request, ArbiterOutcome.UNANSWERED, None, None)))

    def is_timeout(self, index: int) -> bool:
        """Return whether the arbiter response at this index is a client timeout rather than a real
        response.
        """
        return self.in_flight[index][4][1] is ArbiterOutcome.UNANSWERED

    def time_out_request(self, index: int) -> None:
        """Time out an arbiter request on the client. The request stays in flight and may still be applied."""
        since, _, to, sender, payload = self.in_flight[index]
        self.in_flight[index] = (since, "late request", to, sender, payload)
        self._queue_timeout(to, payload)

    def _serve(self, call: AskArbiter) -> tuple[ArbiterOutcome, ArbiterRecord | None, str | None]:
        version = str(self.version) if self.version else None
        if call.write is not None and call.expected != version:
            return ArbiterOutcome.CONFLICT, self.record, version
        if call.write is not None:
            self.record, self.version = call.write, self.version + 1
        return ArbiterOutcome.OK, self.record, str(self.version) if self.version else None

    def _receive_heartbeat(
        self,
        me: NodeId,
        peer: NodeId,
        incarnation: int,
        sent: Instant,
        echo: tuple[int, Instant] | None,
        report: Report | None,
    ) -> None:
        """Process a heartbeat as `agent.comm` does.

        It is dropped if a newer one was received. It proves that the peer is alive only if it echoes a recent
        heartbeat of the receiver's current incarnation.
        """
        at, known = self.clock(me), self.last_heartbeat[me]
        if known is not None and (incarnation, sent) <= known:
            return
        self.last_heartbeat[me] = incarnation, sent
        fresh = echo is not None and echo[0] == self.incarnations[me] and at - echo[1] < GRANT_MS
        echoed_at = echo[1] if fresh and echo is not None else None
        revision = report.revision if report is not None else None
        beat = HeartbeatHeard(
            at, NAMES[peer], PATH, incarnation, echoed_at, revision, CURRENT_VERSION, CLUSTER.runs_ms
        )
        self.step(me, beat)
        if echoed_at is not None and report is not None and self.incarnations[me] == (echo or (0, 0))[0]:
            self.step(me, ReportHeard(self.clock(me), NAMES[peer], incarnation, report))

    def holders(self) -> list[NodeId]:
        """Return the hosts that currently believe that they have authority over the hierarchy."""
        nodes = {me: Node(self.states[me]).context for me in self._claiming()}
        return [
            me
            for me in nodes
            if nodes[me].authority.status(HIERARCHY, self.clock(me)) is AuthorityStatus.HELD
        ]

    def _claiming(self) -> list[NodeId]:
        """Return the hosts that own the hierarchy or campaign for it, as a cheap filter for `holders`."""
        return [me for me, state in self.states.items() if state.quorum.seats[HIERARCHY].claim is not None]

    # Serialization

    def serialize(self) -> bytes:
        """Serialize the state without the constant configurations. Equal states yield equal bytes."""
        self.in_flight.sort(key=lambda item: item[:4])
        self.states = {me: self.states[me] for me in MACHINES if me in self.states}
        for state in self.states.values():
            state.cluster = None  # type: ignore[assignment]
            for election in state.quorum.seats.values():
                if election.claim is not None:
                    election.claim.lease.until = dict(sorted(election.claim.lease.until.items()))
        content = io.BytesIO()
        pickler = pickle.Pickler(content, protocol=5)
        pickler.fast = True  # Without the memo, the bytes do not depend on object identity.
        pickler.dump(self)
        self._attach_configs()
        return content.getvalue()

    def _attach_configs(self) -> None:
        for me, state in self.states.items():
            state.cluster = CONFIGS[self.active_configs[me]]

    @staticmethod
    def deserialize(content: bytes) -> SmallWorld:
        """Rebuild a state from the result of `serialize`."""
        world: SmallWorld = pickle.loads(content)
        world._attach_configs()
        return world
