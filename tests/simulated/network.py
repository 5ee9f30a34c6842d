"""A simulated network for heartbeats and messages, with faults for each link (one direction of a comm path).

It follows the rules of `agent.comm`:
- A heartbeat is accepted once, and never after a newer one from the same path and incarnation.
- A heartbeat proves that its sender is alive only if it echoes a recent heartbeat of the receiver's current
  incarnation.
- If two incarnations of a peer are received, the current one is the one that echoed the newer heartbeat.
- Every heartbeat that the receiver may echo is reported to its core.
"""

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

from agent.core.events import HeartbeatHeard, MessageHeard, PeerLeft, ReportHeard
from agent.core.ids import Instant, NodeId, PathId
from agent.core.messages import Message, Report
from agent.core.protocol_version import CURRENT_VERSION
from tests.simulated.event_queue import ScheduledCall, ScheduledEvent
from tests.simulated.machine import Agent, HeartbeatStamp, Machine, PeerSession

if TYPE_CHECKING:
    from tests.simulated.world import World


Link = tuple[PathId, NodeId, NodeId]  # The comm path, the sender and the receiver.


@dataclass(frozen=True)
class Impairment:
    """The loss, duplication and delay that a link applies to datagrams while it is not cut."""

    loss: float = 0.0  # The probability that a datagram is lost.
    duplication: float = 0.0  # The probability that a datagram is duplicated.
    max_delay_ms: int = 0  # The maximum extra delay, which can reorder datagrams.


NO_IMPAIRMENT: Final = Impairment()


@dataclass(frozen=True)
class SimulatedHeartbeat:
    """One simulated heartbeat datagram."""

    sender: Machine
    path: PathId
    stamp: HeartbeatStamp
    echoes: list[HeartbeatStamp]
    report: Report | None
    leaving: bool
    protocol_version: int
    runs_ms: int
    grants_since: int | None = None


class HeartbeatArrival(ScheduledEvent):
    """The scheduled arrival of a heartbeat at a host."""

    def __init__(self, network: Network, machine: Machine, beat: SimulatedHeartbeat) -> None:
        self._network, self._machine, self._beat = network, machine, beat

    def fire(self) -> None:
        """Pass the heartbeat to the receiving host."""
        self._network.receive_heartbeat(self._machine, self._beat)


class Network:
    """The simulated links between all hosts, with their cuts and impairments."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random = world, random
        self._grant_ms, self._latency_ms = world.grant_ms, world.setting.latency_ms
        self._paths = [path.name for path in world.cluster.paths]
        self.cuts: set[Link] = set()
        self.impairments: dict[Link, Impairment] = {}  # Only the impaired links have an entry.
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

    def cut_one_way(self, sender: NodeId, receiver: NodeId) -> None:
        """Cut every comm path from `sender` to `receiver`, in that direction only."""
        for path in self._paths:
            self.cut(path, sender, receiver)

    def partition(self, one: NodeId, other: NodeId) -> None:
        """Cut every comm path between two nodes, in both directions."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def heal(self) -> None:
        """Remove all cuts and impairments from the network."""
        self.cuts.clear()
        self.impairments.clear()

    def start_heartbeats(self, machine: Machine, agent: Agent) -> None:
        """Send heartbeats now, and then once per heartbeat interval until the agent exits."""
        world = self._world
        if not machine.is_run_by(agent):
            return
        resumes_at = world.resumes_at(machine, agent)
        if resumes_at <= world.now:
            self.send_heartbeats(machine, agent)
        world.at(
            max(world.now + world.cluster.heartbeat.interval_ms, resumes_at),
            self.start_heartbeats,
            machine,
            agent,
        )

    def send_heartbeats(self, machine: Machine, agent: Agent) -> None:
        """Send a heartbeat to every peer on every comm path, with the newest report and echoes."""
        world, sent, me = self._world, machine.clock(self._world.now), machine.name
        report, leaving, since = agent.report, agent.leaving, sent - self._grant_ms
        protocol_version, runs_ms = agent.node.state.speaks, agent.node.state.cluster.runs_ms
        for peer in world.machines.values():
            if peer is machine or not peer.powered or not machine.recognizes(peer):
                continue
            newest = agent.sessions[peer.name].newest
            is_announced = world.setting.report_ms > 0 and protocol_version == CURRENT_VERSION
            grants_since = agent.standing_grants.since(peer.name) if is_announced else None
            for path in self._paths:
                agent.counter += 1
                stamp = HeartbeatStamp(agent.incarnation, sent, agent.counter)
                echoes = [
                    received.stamp for received in newest if received.at > since and received.path == path
                ]
                beat = SimulatedHeartbeat(
                    machine, path, stamp, echoes, report, leaving, protocol_version, runs_ms, grants_since
                )
                self._transmit((path, me, peer.name), peer, HeartbeatArrival(self, peer, beat))
                self.heartbeats += 1

    def send(self, machine: Machine, agent: Agent, to: NodeId, message: Message) -> None:
        """Send a message on the highest-priority comm path that the agent considers up, at most once."""
        world, at, me = self._world, machine.clock(self._world.now), machine.name
        peer, confirmed_at = (machine.known_hosts or world.machines)[to], agent.sessions[to].confirmed_at
        up = [path for path in self._paths if at - confirmed_at.get(path, -self._grant_ms) < self._grant_ms]
        # The transport needs the return link for acknowledgements.
        if up and peer.powered and (up[0], to, me) not in self.cuts:
            self._transmit(
                (up[0], me, to),
                peer,
                ScheduledCall(self._receive_message, (peer, machine, message)),
                once=True,
            )

    def _transmit(self, link: Link, to: Machine, arrival: ScheduledEvent, *, once: bool = False) -> None:
        """Transmit a datagram over a link, which may drop, delay or (unless `once` is set) duplicate it."""
        world, random = self._world, self._random
        impairment = self.impairments.get(link, NO_IMPAIRMENT) if self.impairments else NO_IMPAIRMENT
        if (self.cuts and link in self.cuts) or (impairment.loss and random.random() < impairment.loss):
            world.counts["datagrams lost"] += 1
            return
        if impairment is NO_IMPAIRMENT:
            world.deliver(to, self._latency_ms, arrival)
            return
        copies = 1 if once or not impairment.duplication else 1 + (random.random() < impairment.duplication)
        world.counts["datagrams doubled"] += copies - 1
        for _ in range(copies):
            late_ms = random.randrange(impairment.max_delay_ms) if impairment.max_delay_ms else 0
            world.counts["datagrams late"] += late_ms > 0
            world.deliver(to, self._latency_ms + late_ms, arrival)

    def _receive_message(self, peer: Machine, sender: Machine, message: Message) -> None:
        if peer.agent is not None and peer.recognizes(sender):
            event = MessageHeard(peer.clock(self._world.now), sender.name, message)
            self._world.step(peer, peer.agent, event)

    def receive_heartbeat(self, machine: Machine, beat: SimulatedHeartbeat) -> None:
        """Process a received heartbeat, and pass the resulting heartbeat, report and goodbye events to the
        core.
        """
        if (agent := machine.agent) is None or not machine.recognizes(beat.sender):
            return
        at, sender = machine.clock(self._world.now), beat.sender.name
        session, incarnation = agent.sessions[sender], beat.stamp.incarnation
        if not session.record_heartbeat(beat.path, beat.stamp, at):
            return
        echoed_at = self._echoed_send_time(agent, session, beat, at)
        revision = beat.report.revision if beat.report is not None else None
        if not beat.leaving or echoed_at is None:
            event = HeartbeatHeard(
                at,
                sender,
                beat.path,
                incarnation,
                echoed_at,
                revision,
                beat.protocol_version,
                beat.runs_ms,
                beat.grants_since,
            )
            self._world.step(machine, agent, event)
        if echoed_at is None:
            return
        session.confirmed_at[beat.path] = at
        if beat.report is not None and beat.report.revision > session.known[1] * (
            session.known[0] == incarnation
        ):
            session.known = incarnation, beat.report.revision
            if report_ms := self._world.setting.report_ms:
                delay_ms = self._random.randint(report_ms // 2, report_ms)
                self._world.deliver_to(machine, agent, delay_ms, self._receive_report, machine, agent, beat)
            else:
                self._receive_report(machine, agent, beat)
        if beat.leaving:
            if self._world.setting.report_ms:
                self._receive_report(machine, agent, beat)
            session.left = True
            session.confirmed_at.clear()
            self._world.step(machine, agent, PeerLeft(at, sender, incarnation))

    def _receive_report(self, machine: Machine, agent: Agent, beat: SimulatedHeartbeat) -> None:
        sender, incarnation = beat.sender.name, beat.stamp.incarnation
        if beat.report is not None and agent.sessions[sender].incarnation == incarnation:
            event = ReportHeard(machine.clock(self._world.now), sender, incarnation, beat.report)
            self._world.step(machine, agent, event)

    def _echoed_send_time(
        self, agent: Agent, session: PeerSession, beat: SimulatedHeartbeat, at: Instant
    ) -> Instant | None:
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
            if session.incarnation is not None and sent <= session.newest_echo_at:
                return None  # The heartbeat comes from an earlier incarnation.
            session.incarnation, session.left = incarnation, False
            session.confirmed_at.clear()
        session.newest_echo_at = max(session.newest_echo_at, sent)
        return None if session.left else sent
