"""Heartbeats and messages between simulated machines, each link (a path, one way) for itself.

As `agent.comm` does: a heartbeat is taken once per counter and never after a newer one of the same path
and life; it counts only if it echoes a recent one of the receiver's life, and of two lives of a peer the
present one is that which answered the newer heartbeat; whatever may be echoed is told to the core.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

from agent.core.events import HeartbeatHeard, MessageHeard, PeerLeft, ReportHeard
from agent.core.ids import Instant, NodeId, PathId
from agent.core.messages import Message, Report
from tests.simulated.agenda import Call, Due
from tests.simulated.machine import Agent, Machine, Session, Stamp

if TYPE_CHECKING:
    from tests.simulated.world import World


Link = tuple[PathId, NodeId, NodeId]  # from the first node to the second


@dataclass(frozen=True)
class Weather:
    """What a link does to a datagram, beyond being cut."""

    loss: float = 0.0  # share
    doubled: float = 0.0  # share
    late_ms: int = 0  # at most; later ones overtake earlier ones


FAIR: Final = Weather()


@dataclass(frozen=True)
class Beat:
    """One heartbeat."""

    sender: Machine
    path: PathId
    stamp: Stamp
    echoes: list[Stamp]
    report: Report | None
    leaving: bool
    vocabulary: int
    runs_ms: int


class Arrival(Due):
    """Of a heartbeat."""

    def __init__(self, network: Network, machine: Machine, beat: Beat) -> None:
        self._network, self._machine, self._beat = network, machine, beat

    def happen(self) -> None:
        """It is heard there."""
        self._network.hear(self._machine, self._beat)


class Network:
    """Every link."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        self._grant_ms, self._way_ms = world.grant_ms, world.setting.way_ms
        self._paths = [path.name for path in world.cluster.paths]
        self.cuts: set[Link] = set()
        self.weather: dict[Link, Weather] = {}  # where it isn't fair
        self.heartbeats = 0  # that were sent

    @property
    def links(self) -> list[Link]:
        """All of them."""
        nodes = self._world.cluster.nodes
        return [(path, a, b) for path in self._paths for a in nodes for b in nodes if a != b]

    def cut(self, path: PathId, sender: NodeId, receiver: NodeId) -> None:
        """Nothing that the first says on this path reaches the second any more; what is on its way does."""
        self.cuts.add((path, sender, receiver))

    def silence(self, sender: NodeId, receiver: NodeId) -> None:
        """The same on every path."""
        for path in self._paths:
            self.cut(path, sender, receiver)

    def part(self, one: NodeId, other: NodeId) -> None:
        """Cut every path between two nodes, both ways."""
        self.silence(one, other)
        self.silence(other, one)

    def heal(self) -> None:
        """Everything arrives, at once."""
        self.cuts.clear()
        self.weather.clear()

    def beat(self, machine: Machine, agent: Agent) -> None:
        """Speak now, and each interval for as long as the agent lives."""
        world = self._world
        if not machine.is_run_by(agent):
            return
        wakes = world.wakes(machine, agent)
        if wakes <= world.now:
            self.speak(machine, agent)
        world.at(max(world.now + world.cluster.heartbeat.interval_ms, wakes), self.beat, machine, agent)

    def speak(self, machine: Machine, agent: Agent) -> None:
        """A heartbeat to every peer on every path, with the newest report and the newest echoes."""
        world, sent, me = self._world, machine.clock(self._world.now), machine.name
        report, leaving, since = agent.report, agent.leaving, sent - self._grant_ms
        speaks, runs_ms = agent.node.state.speaks, agent.node.state.cluster.runs_ms
        for peer in world.machines.values():
            if peer is machine or not peer.powered or not machine.means(peer):
                continue
            newest = agent.sessions[peer.name].newest
            for path in self._paths:
                agent.counter += 1
                stamp = Stamp(agent.incarnation, sent, agent.counter)
                echoes = [each.stamp for each in newest if each.at > since and each.path == path]
                beat = Beat(machine, path, stamp, echoes, report, leaving, speaks, runs_ms)
                self._carry((path, me, peer.name), peer, Arrival(self, peer, beat))
                self.heartbeats += 1

    def send(self, machine: Machine, agent: Agent, to: NodeId, message: Message) -> None:
        """A message by the best path that this agent thinks is up; it arrives once, or not at all."""
        world, at, me = self._world, machine.clock(self._world.now), machine.name
        peer, counted = (machine.knows or world.machines)[to], agent.sessions[to].counted
        up = [path for path in self._paths if at - counted.get(path, -self._grant_ms) < self._grant_ms]
        if up and peer.powered and (up[0], to, me) not in self.cuts:  # whose acknowledgements return
            self._carry((up[0], me, to), peer, Call(self._arrive, (peer, machine, message)), once=True)

    def _carry(self, link: Link, to: Machine, what: Due, *, once: bool = False) -> None:
        """A datagram arrives late, twice, or never, as its link's weather is."""
        world, random = self._world, self._random
        weather = self.weather.get(link, FAIR) if self.weather else FAIR
        if (self.cuts and link in self.cuts) or (weather.loss and random.random() < weather.loss):
            world.counts["datagrams lost"] += 1
            return
        if weather is FAIR:
            world.deliver(to, self._way_ms, what)
            return
        times = 1 if once or not weather.doubled else 1 + (random.random() < weather.doubled)
        world.counts["datagrams doubled"] += times - 1
        for _ in range(times):
            late_ms = random.randrange(weather.late_ms) if weather.late_ms else 0
            world.counts["datagrams late"] += late_ms > 0
            world.deliver(to, self._way_ms + late_ms, what)

    def _arrive(self, peer: Machine, sender: Machine, message: Message) -> None:
        if peer.agent is not None and peer.means(sender):
            event = MessageHeard(peer.clock(self._world.now), sender.name, message)
            self._world.step(peer, peer.agent, event)

    def hear(self, machine: Machine, beat: Beat) -> None:
        """Tell its agent what is new in a heartbeat."""
        if (agent := machine.agent) is None or not machine.means(beat.sender):
            return
        at, sender = machine.clock(self._world.now), beat.sender.name
        session, life = agent.sessions[sender], beat.stamp.incarnation
        if not session.take(beat.path, beat.stamp, at):
            return
        answers = self._answers(agent, session, beat, at)
        revision = beat.report.revision if beat.report is not None else None
        if not beat.leaving or answers is None:
            event = HeartbeatHeard(
                at, sender, beat.path, life, answers, revision, beat.vocabulary, beat.runs_ms
            )
            self._world.step(machine, agent, event)
        if answers is None:
            return
        session.counted[beat.path] = at
        if beat.report is not None and beat.report.revision > session.known[1] * (session.known[0] == life):
            session.known = life, beat.report.revision
            self._world.step(machine, agent, ReportHeard(at, sender, life, beat.report))
        if beat.leaving:
            session.left = True
            session.counted.clear()
            self._world.step(machine, agent, PeerLeft(at, sender, life))

    def _answers(self, agent: Agent, session: Session, beat: Beat, at: Instant) -> Instant | None:
        """When I sent the newest recent heartbeat that it echoes, if it counts at all."""
        me, since = agent.incarnation, at - self._grant_ms
        mine = [each.sent for each in beat.echoes if each.incarnation == me and each.sent > since]
        if not mine:
            return None
        sent, life = max(mine), beat.stamp.incarnation
        if session.incarnation != life:
            if session.incarnation is not None and sent <= session.answered:
                return None  # an old life
            session.incarnation, session.left = life, False
            session.counted.clear()
        session.answered = max(session.answered, sent)
        return None if session.left else sent
