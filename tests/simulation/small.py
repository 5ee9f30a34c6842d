"""A world small enough to try everything in it: two nodes, an arbiter, one hierarchy.

Whatever takes time is something in flight: a heartbeat, a message, a request to the arbiter, its answer, a
record on its way to a disk. Nothing happens of itself but the oldest of them arriving, and, when nothing is
left, time passing by one heartbeat interval, a quarter of G. Everything else is a deviation: `deviations`
lists them, `search` tries them all.

There may be a third machine, which takes the place of one of the two nodes. Then two lists of voters are in
force for a while: an agent takes up the newer one by itself, once its core has nothing against that.

Must hold after each step: at most one node has authority, as it counts itself; nothing is restored without
it, or while any of it may run on another machine. What runs ends when its node fences itself, or its
guardian does.
"""

from __future__ import annotations

import io
import pickle
from dataclasses import dataclass, field, replace
from typing import Any

from agent.core.authority.contract import Standing
from agent.core.effects import AskArbiter, Durable, Effect, FenceMyself, Persist, Publish, Send, StartAction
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
from agent.core.protocol_version import NEWEST
from agent.core.state import NodeState

A, B = NodeId("a"), NodeId("b")
NEW_B = NodeId("b2")  # the machine that takes the place of b
MACHINES = (A, B, NEW_B)
NAMES = {A: A, B: B, NEW_B: B}
NAME, PATH = HierarchyId("h"), PathId("p")
GRANT_MS, STEP_MS = 1_000, 250
CLUSTER = Cluster(
    name="small",
    nodes=(A, B),
    paths=(CommPath(name=PATH, priority=1),),
    hierarchies=(
        Hierarchy(
            name=NAME,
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
FILES = (CLUSTER, replace(CLUSTER, replaced=(B,), voters_mark="1"))
PEERS = ({A: B, B: A}, {A: NEW_B, NEW_B: A})  # whom each machine speaks to and hears, by each of these

Flight = tuple[int, str, NodeId, NodeId, Any]  # since when, what, to whom (or whose), by whom, with what


class Broken(AssertionError):
    """A promise was broken."""


@dataclass
class Small:
    """The whole world; plain data, so that it can be copied and compared."""

    drift: dict[NodeId, int]  # of each clock, in thousandths
    now: int = 10_000
    states: dict[NodeId, NodeState] = field(default_factory=dict)  # of the machines that are on
    newest: int = 0  # which of FILES is on the disks
    files: dict[NodeId, int] = field(  # which one each agent goes by
        default_factory=lambda: dict.fromkeys(MACHINES, 0)
    )
    lives: dict[NodeId, int] = field(default_factory=lambda: dict.fromkeys(MACHINES, 1))
    disks: dict[NodeId, Durable] = field(default_factory=lambda: dict.fromkeys(MACHINES, Durable()))
    reports: dict[NodeId, Report] = field(default_factory=dict)
    heard: dict[NodeId, tuple[int, Instant] | None] = field(
        default_factory=lambda: dict.fromkeys(MACHINES, None)
    )
    flying: list[Flight] = field(default_factory=list)  # the oldest first
    cut: dict[str, bool] = field(  # "a": what a says to its peer; "a!": between a and the arbiter
        default_factory=lambda: {f"{machine}{way}": False for machine in MACHINES for way in ("", "!")}
    )
    record: ArbiterRecord | None = None
    version: int = 0
    running: dict[NodeId, bool] = field(default_factory=lambda: dict.fromkeys(MACHINES, False))
    ends_by: dict[NodeId, Instant] = field(default_factory=dict)  # what the guardian was told, by that clock

    def clock(self, me: NodeId) -> Instant:
        """What that node's clock shows."""
        return Instant(self.now + self.now * self.drift[me] // 1_000)

    def peer(self, me: NodeId) -> NodeId:
        """The other node's machine, as this one's file has it."""
        return PEERS[self.files[me]][me]

    # A node's step

    def step(self, me: NodeId, event: Event) -> None:
        """What its kits do they do at once."""
        node = Node(self.states[me])
        todo = list(node.step(event))
        while todo:
            effect = todo.pop(0)
            if isinstance(effect, FenceMyself):
                self.power_cut(me)
                return
            todo += [each for answer in self._answers(me, node, effect) for each in node.step(answer)]
        if (by := node.parts.harmless_by()) > event.at:
            self.ends_by[me] = by
        if len(self._claiming()) > 1 and len(self.holders()) > 1:
            raise Broken(f"{' and '.join(self.holders())} have authority")

    def _answers(self, me: NodeId, node: Node, effect: Effect) -> list[Event]:
        at = self.clock(me)
        match effect:
            case Persist():
                self.fly("record", me, me, effect)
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
                self.fly("message", self.peer(me), me, message)
            case AskArbiter():
                self.fly("request", me, me, effect)
        return []

    def _restore(self, me: NodeId, node: Node) -> None:
        if node.parts.authority.standing(NAME, self.clock(me)) is not Standing.HELD:
            raise Broken(f"{me} restores without authority")
        for other, runs in self.running.items():
            if runs and other != me:
                raise Broken(f"{me} restores what runs on {other}")
        self.running[me] = True

    # What may happen

    def fly(self, kind: str, to: NodeId, by: NodeId, what: Any) -> None:
        """It is on its way, unless its link is cut."""
        if kind == "record" or not self.cut[f"{by}!" if kind in {"request", "answer"} else by]:
            self.flying.append((self.now, kind, to, by, what))
        elif kind == "request":
            self._give_up_on(to, what)

    def start(self, me: NodeId, *, same_boot: bool) -> None:
        """An agent's life begins with what the disk holds."""
        self.flying = [
            (since, "late request" if kind == "request" and to == me else kind, to, by, what)
            for since, kind, to, by, what in self.flying
            if to != me or kind in {"request", "late request"}
        ]
        at, file = self.clock(me), FILES[self.files[me]]
        machine = "new" if me == NEW_B else ""
        node = Node.starting(NAMES[me], file, self.disks[me], at, same_boot=same_boot, machine=machine)
        self.states[me], self.heard[me] = node.state, None
        self.lives[me] += 1
        self.step(me, Tick(at))

    def power_cut(self, me: NodeId) -> None:
        """Nothing runs there any more; it boots at once."""
        self.running[me] = False
        self.ends_by[me] = FOREVER
        self.start(me, same_boot=False)

    def switch_off(self, me: NodeId) -> None:
        """Until somebody boots it."""
        self.power_cut(me)
        del self.states[me]

    def pass_time(self, still: NodeId | None = None) -> None:
        """All look at the clock and speak, but one whose agent stands still."""
        self.now += STEP_MS
        on = [me for me in MACHINES if me in self.states]
        for me in on:
            if self.running[me] and self.ends_by[me] <= self.clock(me):
                self.power_cut(me)
        for me in on:
            if me != still:
                self.step(me, Tick(self.clock(me)))
                self._look_at_file(me)
                beat = (self.lives[me], self.clock(me), self.heard[me], self.reports.get(me))
                self.fly("beat", self.peer(me), me, beat)

    def _look_at_file(self, me: NodeId) -> None:
        """Its agent's next life begins if it may go by the newest one."""
        if self.files[me] < self.newest and me in PEERS[self.newest]:
            authority = Node(self.states[me]).parts.authority
            if not authority.why_no_change(FILES[self.newest], self.clock(me)):
                self.files[me] = self.newest
                self.start(me, same_boot=True)

    def toggle(self, *links: str) -> None:
        """Cut links, or mend them; what is in flight arrives."""
        for link in links:
            self.cut[link] = not self.cut[link]

    def lose(self, which: int) -> None:
        """It never arrives; whoever asked the arbiter gives up."""
        _, kind, to, _, what = self.flying.pop(which)
        if kind in {"request", "answer"}:
            self._give_up_on(to, what)

    def arrive(self, which: int) -> None:
        """What is in flight arrives, if its receiver is on and means its sender."""
        _, kind, to, by, what = self.flying.pop(which)
        if kind == "late request":
            self._serve(what)
        if to not in self.states or (by != to and self.peer(to) != by):
            return
        at = self.clock(to)
        match kind, what:
            case "message", _:
                self.step(to, MessageHeard(at, NAMES[by], what))
            case "record", Persist(serial, durable):
                self.disks[to] = durable
                self.step(to, Persisted(at, serial))
            case "request", AskArbiter():
                self.fly("answer", to, to, (what.request, *self._serve(what)))
            case "answer", (request, outcome, record, version):
                self.step(to, ArbiterAnswered(at, request, outcome, record, version))
            case "beat", (life, sent, echo, report):
                self._hear(to, by, life, sent, echo, report)

    def _give_up_on(self, me: NodeId, what: Any) -> None:
        request = what.request if isinstance(what, AskArbiter) else what[0]
        self.flying.append((self.now, "answer", me, me, (request, ArbiterOutcome.UNANSWERED, None, None)))

    def is_silence(self, which: int) -> bool:
        """Does a client learn that nobody answered?"""
        return self.flying[which][4][1] is ArbiterOutcome.UNANSWERED

    def give_up_on(self, which: int) -> None:
        """The client's time limit is over; its request may arrive all the same."""
        since, _, to, by, what = self.flying[which]
        self.flying[which] = (since, "late request", to, by, what)
        self._give_up_on(to, what)

    def _serve(self, asked: AskArbiter) -> tuple[ArbiterOutcome, ArbiterRecord | None, str | None]:
        version = str(self.version) if self.version else None
        if asked.write is not None and asked.expected != version:
            return ArbiterOutcome.CONFLICT, self.record, version
        if asked.write is not None:
            self.record, self.version = asked.write, self.version + 1
        return ArbiterOutcome.OK, self.record, str(self.version) if self.version else None

    def _hear(
        self,
        me: NodeId,
        peer: NodeId,
        life: int,
        sent: Instant,
        echo: tuple[int, Instant] | None,
        report: Report | None,
    ) -> None:
        """As `agent.comm`: never after a newer one; it counts if it echoes a recent one of this life."""
        at, known = self.clock(me), self.heard[me]
        if known is not None and (life, sent) <= known:
            return
        self.heard[me] = life, sent
        fresh = echo is not None and echo[0] == self.lives[me] and at - echo[1] < GRANT_MS
        answers = echo[1] if fresh and echo is not None else None
        revision = report.revision if report is not None else None
        beat = HeartbeatHeard(at, NAMES[peer], PATH, life, answers, revision, NEWEST, CLUSTER.runs_ms)
        self.step(me, beat)
        if answers is not None and report is not None and self.lives[me] == (echo or (0, 0))[0]:
            self.step(me, ReportHeard(self.clock(me), NAMES[peer], life, report))

    def holders(self) -> list[NodeId]:
        """Who has authority, as it counts itself."""
        nodes = {me: Node(self.states[me]).parts for me in self._claiming()}
        return [me for me in nodes if nodes[me].authority.standing(NAME, self.clock(me)) is Standing.HELD]

    def _claiming(self) -> list[NodeId]:
        """Who may have it; much sooner said."""
        return [me for me, state in self.states.items() if state.quorum.seats[NAME].claim is not None]

    # Copies

    def frozen(self) -> bytes:
        """The whole of it but what never changes; equal for equal worlds."""
        self.flying.sort(key=lambda each: each[:4])
        self.states = {me: self.states[me] for me in MACHINES if me in self.states}
        for state in self.states.values():
            state.cluster = None  # type: ignore[assignment]
            for seat in state.quorum.seats.values():
                if seat.claim is not None:
                    seat.claim.lease.until = dict(sorted(seat.claim.lease.until.items()))
        content = io.BytesIO()
        pickler = pickle.Pickler(content, protocol=5)
        pickler.fast = True  # no memo: equal values give equal bytes, whichever objects hold them
        pickler.dump(self)
        self._thaw()
        return content.getvalue()

    def _thaw(self) -> None:
        for me, state in self.states.items():
            state.cluster = FILES[self.files[me]]

    @staticmethod
    def thawed(content: bytes) -> Small:
        """The other way round."""
        world: Small = pickle.loads(content)
        world._thaw()
        return world
