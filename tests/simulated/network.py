"""A simulated network for heartbeats and messages, with faults for each link (one direction of a comm path).

It follows the rules of `agent.comm`:
- A heartbeat is accepted once, and never after a newer one from the same path and incarnation.
- A heartbeat proves that its sender is alive only if it echoes a recent heartbeat of the receiver's current
  incarnation.
- If two incarnations of a peer are received, the current one is the one that echoed the newer heartbeat.
- Every heartbeat that the receiver may echo is reported to its core.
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


Link = tuple[PathId, NodeId, NodeId]  # The comm path, the sender and the receiver.


@dataclass(frozen=True)
class Weather:
    """The loss, duplication and delay that a link applies to datagrams while it is not cut."""

    loss: float = 0.0  # The probability that a datagram is lost.
    doubled: float = 0.0  # The probability that a datagram is duplicated.
    late_ms: int = 0  # The maximum extra delay, which can reorder datagrams.


FAIR: Final = Weather()


@dataclass(frozen=True)
class Beat:
    """One simulated heartbeat datagram."""

    sender: Machine
    path: PathId
    stamp: Stamp
    echoes: list[Stamp]
    report: Report | None
    leaving: bool
    vocabulary: int
    runs_ms: int


class Arrival(Due):
    """The scheduled arrival of a heartbeat at a host."""

    def __init__(self, network: Network, machine: Machine, beat: Beat) -> None:
        self._network, self._machine, self._beat = network, machine, beat

    def happen(self) -> None:
        """Pass the heartbeat to the receiving host."""
        self._network.hear(self._machine, self._beat)


class Network:
    """The simulated links between all hosts, with their cuts and impairments."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        self._grant_ms, self._way_ms = world.grant_ms, world.setting.way_ms
        self._paths = [path.name for path in world.cluster.paths]
        self.cuts: set[Link] = set()
        self.weather: dict[Link, Weather] = {}  # Only the impaired links have an entry.
        self.heartbeats = 0  # The number of heartbeats sent.

    @property
    def links(self) -> list[Link]:
        """Return every link: each comm path in each direction between each pair of nodes."""
        nodes = self._world.cluster.nodes
        return [(path, a, b) for path in self._paths for a in nodes for b in nodes if a != b]

    def cut(self, path: PathId, sender: NodeId, receiver: NodeId) -> None:
        """Cut one comm path from `sender` to `receiver`. Datagrams that are already in flight still
        arrive.
        """
        self.cuts.add((path, sender, receiver))

    def silence(self, sender: NodeId, receiver: NodeId) -> None:
        """Cut every comm path from `sender` to `receiver`, in that direction only."""
        for path in self._paths:
            self.cut(path, sender, receiver)

    def part(self, one: NodeId, other: NodeId) -> None:
        """Cut every comm path between two nodes, in both directions."""
        self.silence(one, other)
        self.silence(other, one)

    def heal(self) -> None:
        """Remove all cuts and impairments from the network."""
        self.cuts.clear()
        self.weather.clear()

    def beat(self, machine: Machine, agent: Agent) -> None:
        """Send heartbeats now, and then once per heartbeat interval until the agent exits."""
        world = self._world
        if not machine.is_run_by(agent):
            return
        resumes_at = world.wakes(machine, agent)
        if resumes_at <= world.now:
            self.speak(machine, agent)
        world.at(max(world.now + world.cluster.heartbeat.interval_ms, resumes_at), self.beat, machine, agent)

    def speak(self, machine: Machine, agent: Agent) -> None:
        """Send a heartbeat to every peer on every comm path, with the newest report and echoes."""
        world, sent, me = self._world, machine.clock(self._world.now), machine.name
        report, leaving, since = agent.report, agent.leaving, sent - self._grant_ms
        protocol_version, runs_ms = agent.node.state.speaks, agent.node.state.cluster.runs_ms
        for peer in world.machines.values():
            if peer is machine or not peer.powered or not machine.means(peer):
                continue
            newest = agent.sessions[peer.name].newest
            for path in self._paths:
                agent.counter += 1
                stamp = Stamp(agent.incarnation, sent, agent.counter)
                echoes = [
                    received.stamp for received in newest if received.at > since and received.path == path
                ]
                beat = Beat(machine, path, stamp, echoes, report, leaving, protocol_version, runs_ms)
                self._carry((path, me, peer.name), peer, Arrival(self, peer, beat))
                self.heartbeats += 1

    def send(self, machine: Machine, agent: Agent, to: NodeId, message: Message) -> None:
        """Send a message on the highest-priority comm path that the agent considers up, at most once."""
        world, at, me = self._world, machine.clock(self._world.now), machine.name
        peer, confirmed_at = (machine.knows or world.machines)[to], agent.sessions[to].counted
        up = [path for path in self._paths if at - confirmed_at.get(path, -self._grant_ms) < self._grant_ms]
        # The transport needs the return link for acknowledgements.
        if up and peer.powered and (up[0], to, me) not in self.cuts:
            self._carry((up[0], me, to), peer, Call(self._arrive, (peer, machine, message)), once=True)

    def _carry(self, link: Link, to: Machine, what: Due, *, once: bool = False) -> None:
        """Transmit a datagram over a link, which may drop, delay or (unless `once` is set) duplicate it."""
        world, random = self._world, self._random
        impairment = self.weather.get(link, FAIR) if self.weather else FAIR
        if (self.cuts and link in self.cuts) or (impairment.loss and random.random() < impairment.loss):
            world.counts["datagrams lost"] += 1
            return
        if impairment is FAIR:
            world.deliver(to, self._way_ms, what)
            return
        copies = 1 if once or not impairment.doubled else 1 + (random.random() < impairment.doubled)
        world.counts["datagrams doubled"] += copies - 1
        for _ in range(copies):
            late_ms = random.randrange(impairment.late_ms) if impairment.late_ms else 0
            world.counts["datagrams late"] += late_ms > 0
            world.deliver(to, self._way_ms + late_ms, what)

    def _arrive(self, peer: Machine, sender: Machine, message: Message) -> None:
        if peer.agent is not None and peer.means(sender):
            event = MessageHeard(peer.clock(self._world.now), sender.name, message)
            self._world.step(peer, peer.agent, event)

    def hear(self, machine: Machine, beat: Beat) -> None:
        """Process a received heartbeat, and pass the resulting heartbeat, report and goodbye events to the
        core.
        """
        if (agent := machine.agent) is None or not machine.means(beat.sender):
            return
        at, sender = machine.clock(self._world.now), beat.sender.name
        session, incarnation = agent.sessions[sender], beat.stamp.incarnation
        if not session.take(beat.path, beat.stamp, at):
            return
        echoed_at = self._answers(agent, session, beat, at)
        revision = beat.report.revision if beat.report is not None else None
        if not beat.leaving or echoed_at is None:
            event = HeartbeatHeard(
                at, sender, beat.path, incarnation, echoed_at, revision, beat.vocabulary, beat.runs_ms
            )
            self._world.step(machine, agent, event)
        if echoed_at is None:
            return
        session.counted[beat.path] = at
        if beat.report is not None and beat.report.revision > session.known[1] * (
            session.known[0] == incarnation
        ):
            session.known = incarnation, beat.report.revision
            self._world.step(machine, agent, ReportHeard(at, sender, incarnation, beat.report))
        if beat.leaving:
            session.left = True
            session.counted.clear()
            self._world.step(machine, agent, PeerLeft(at, sender, incarnation))

    def _answers(self, agent: Agent, session: Session, beat: Beat, at: Instant) -> Instant | None:
        """Return the send time of the receiver's newest recent heartbeat that this heartbeat echoes.

        Return None if it echoes none, or if it comes from an incarnation of the peer that is outdated or has
        left. The method also updates the peer's current incarnation in `session`.
        """
        me, since = agent.incarnation, at - self._grant_ms
        echoed = [echo.sent for echo in beat.echoes if echo.incarnation == me and echo.sent > since]
        if not echoed:
            return None
        sent, incarnation = max(echoed), beat.stamp.incarnation
        if session.incarnation != incarnation:
            if session.incarnation is not None and sent <= session.answered:
                return None  # The heartbeat comes from an earlier incarnation.
            session.incarnation, session.left = incarnation, False
            session.counted.clear()
        session.answered = max(session.answered, sent)
        return None if session.left else sent
