"""One node's parts, wired together, and what all that decide ask of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agent.core import identity_conflicts
from agent.core.authority.contract import AuthorityMode, Standing
from agent.core.authority.election import begin_seat
from agent.core.authority.liveness_based import LivenessBased
from agent.core.authority.quorum import QuorumBased
from agent.core.authority.state import SeatLife
from agent.core.deadlines import Deadlines
from agent.core.effects import CancelAction, Durable, Effect, Spoken
from agent.core.enums import PeerStanding, Quorum
from agent.core.events import HeartbeatHeard
from agent.core.ids import FOREVER, NEVER, ActionId, HierarchyId, Instant, NodeId, Tag, later
from agent.core.initial_state import first_register, new_life
from agent.core.liveness import Liveness
from agent.core.messages import HierarchyReport, Register, Report, VoteRecord
from agent.core.model import Cluster
from agent.core.protocol_version import common
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Former, Goal, NodeState, ResourceLife


class NodeContext:
    """State, and the parts that work on it."""

    def __init__(self, state: NodeState) -> None:
        self.state, self.deadlines = state, Deadlines()
        self.adopt_cluster(state.cluster)

    # The configuration

    def reload(self, cluster: Cluster, changed: Collection[Tag], at: Instant) -> list[Effect]:
        """Put another configuration in force. What is gone from it is left as it is and forgotten.

        So is what is known of resources that `changed`: they are new ones of the same name.
        """
        kept = {
            spec.name: {each.tag for each in spec.resources}.difference(changed)
            for spec in cluster.hierarchies
        }
        effects, lives = list[Effect](), self.state.hierarchies
        in_service = {name: life for name, life in lives.items() if life.goal is Goal.UP and life.arrived}
        before = {name: set(life.resources).difference(changed) for name, life in in_service.items()}
        before |= {name: set() for name in kept if name not in lives}
        for name, life in self.state.hierarchies.items():
            tags = kept.get(name, set())
            running = [each.running for tag, each in life.resources.items() if tag not in tags]
            effects += [CancelAction(each.id) for each in running if each is not None]
            if life.trouble is not None and life.trouble.tag not in tags:
                life.trouble = None
            life.resources = {tag: each for tag, each in life.resources.items() if tag in tags}
            for each in life.resources.values():
                each.retiring = False
        self.state.failures[:] = [each for each in self.state.failures if each.hierarchy in kept]
        self.adopt_cluster(cluster)
        for name in before.keys() & lives.keys():
            for tag in lives[name].resources.keys() - before[name]:
                resource = lives[name].resources[tag]
                resource.added = resource.activity is not Activity.INACTIVE
        if self._added():
            effects.append(self.authority.record())
        for peer in self.state.peers.values():
            identity_conflicts.compare(peer, cluster)
            effects += self.hear_registers(peer.report, at)  # what was nobody's business may be now
        return effects

    def adopt_cluster(self, cluster: Cluster) -> None:
        """Wire the parts anew for a configuration; state of what is gone is dropped, of what is new begun."""
        state, former = self.state, self.state.ownership.former
        state.cluster = cluster
        back = {spec.name: former.pop(spec.name) for spec in cluster.hierarchies if spec.name in former}
        for spec in cluster.hierarchies:
            known = back[spec.name].register if spec.name in back else first_register(spec)
            state.ownership.registers.setdefault(spec.name, known)
            life = state.hierarchies.setdefault(spec.name, new_life(spec, state.me, state.stepped_at))
            life.resources = {
                each.tag: life.resources.get(each.tag, ResourceLife()) for each in spec.resources
            }
        names = {spec.name for spec in cluster.hierarchies}
        for gone in [name for name in state.hierarchies if name not in names]:
            seat = state.quorum.seats.get(gone)
            vote = seat.voter.vote if seat is not None else VoteRecord(hierarchy=gone)
            former[gone] = Former(state.ownership.registers.pop(gone), vote)
            del state.hierarchies[gone]
            state.ownership.pending.pop(gone, None)
        self.liveness = Liveness(state.peers, cluster.heartbeat.dead_after_ms, self.deadlines)
        self.authority = self._mode(cluster, {name: each.vote for name, each in back.items()})
        self.machines = {
            spec.name: HierarchyMachine(
                spec, state.hierarchies[spec.name], new_action=self._new_action, deadlines=self.deadlines
            )
            for spec in cluster.hierarchies
        }

    def _mode(self, cluster: Cluster, votes: Mapping[HierarchyId, VoteRecord]) -> AuthorityMode:
        """`votes`: of hierarchies that are back."""
        state = self.state
        match cluster.quorum:
            case Quorum.NONE:
                return LivenessBased(
                    state.me, state.ownership, cluster, beside=self._beside, deadlines=self.deadlines
                )
            case Quorum.MAJORITY:
                seats = {
                    name: state.quorum.seats.get(name) or self._new_seat(cluster, register, votes.get(name))
                    for name, register in state.ownership.registers.items()
                }
                state.quorum.seats = seats
                return QuorumBased(
                    state.me,
                    state.ownership,
                    state.quorum,
                    cluster,
                    peers=state.peers,
                    beside=self._beside,
                    vocabulary=lambda: self.vocabulary,
                    deadlines=self.deadlines,
                )

    def _new_seat(self, cluster: Cluster, register: Register, vote: VoteRecord | None) -> SeatLife:
        seat = begin_seat(
            cluster,
            self.state.me,
            register,
            vote=vote or VoteRecord(hierarchy=register.hierarchy),
            at=self.state.stepped_at,
            peers=self.state.peers.values(),
        )
        seat.voter.vote_serial = self.state.ownership.serial  # a full disk may not have taken it yet
        return seat

    # What outlives the agent

    def _beside(self) -> Durable:
        """What is to be durable beside registers and votes."""
        lives = [(name, each.life) for name, each in self.machines.items() if not each.is_down]
        unfinished = [
            (name, life) for name, life in lives if life.past.in_part or life.goal is not Goal.PROBE
        ]
        remedies = tuple(each.remedy for each in self.state.remedies)
        spoken = tuple(
            Spoken(peer=name, vocabulary=peer.vocabulary, runs_ms=peer.runs_ms)
            for name, peer in self.state.peers.items()
        )
        former = self.state.ownership.former.values()
        return Durable(
            registers=tuple(each.register for each in former),
            votes=tuple(each.vote for each in former),
            failures=tuple(self.state.failures),
            unfinished=tuple(name for name, _ in unfinished),
            remedies=remedies,
            spoken=spoken,
            machine=self.state.machine,
            added=self._added(),
            came_up=tuple(name for name, life in unfinished if not life.past.was_up),
            maintenance=tuple(self.state.maintenance),
            stopped=tuple(tag for _, life in lives for tag, each in life.resources.items() if each.stopped),
        )

    def _added(self) -> tuple[Tag, ...]:
        lives = self.state.hierarchies.values()
        return tuple(
            tag for life in lives for tag, each in life.resources.items() if life.past.untried or each.added
        )

    def _new_action(self) -> ActionId:
        action = ActionId(self.state.next_action)
        self.state.next_action += 1
        return action

    # Other nodes

    def hear_registers(self, report: Report | None, at: Instant) -> list[Effect]:
        """A peer's word on who owns what."""
        known = [each.register for each in report.hierarchies] if report else []
        effects = list[Effect]()
        for each in known:
            if (machine := self.machines.get(each.hierarchy)) is not None:
                before = self.authority.register(each.hierarchy)
                effects += self.authority.hear(each, at)
                if self.authority.register(each.hierarchy) != before:
                    machine.life.told_at, machine.life.past.untried = at, False
                    for life in machine.life.resources.values():
                        life.added = False  # it may have worked where another node ran it
        return effects

    @property
    def vocabulary(self) -> int:
        """What may be said and relied on: every node of the cluster knows it, also one that is down."""
        return common(self.state.speaks, [peer.vocabulary for peer in self.state.peers.values()])

    def hear_vocabulary(self, event: HeartbeatHeard) -> list[Effect]:
        """A peer that was upgraded, or put back to an older version, speaks another one from now on."""
        peer = self.state.peers[event.peer]
        if event.answers is None or event.vocabulary == peer.vocabulary:  # a recording may be of any life
            return []
        peer.vocabulary = event.vocabulary
        return [self.authority.record()]

    def standing_of(self, node: NodeId) -> PeerStanding | None:
        """None for this node itself. One that was removed has left: a register may still name it."""
        if (peer := self.state.peers.get(node)) is not None:
            return peer.standing
        return None if node == self.state.me else PeerStanding.LEFT

    def has_majority(self, at: Instant) -> bool:
        """Can the nodes that aren't heard have none? Half of them might, unless this one owns something."""
        nodes, states = len(self.state.cluster.nodes), self.state.peers.values()
        heard = 1 + sum(peer.standing is PeerStanding.ALIVE for peer in states)
        owns = any(self.authority.standing(name, at) is Standing.HELD for name in self.machines)
        return 2 * heard > nodes or (2 * heard == nodes and owns) or self.state.cluster.quorum is Quorum.NONE

    def reported(self, node: NodeId, name: HierarchyId) -> HierarchyReport | None:
        """What a peer last said of a hierarchy."""
        peer = self.state.peers[node]
        reports = peer.report.hierarchies if peer.report else ()
        return next((each for each in reports if each.register.hierarchy == name), None)

    def grace_until(self, name: HierarchyId) -> Instant | None:
        """Until when this node waits for its peers' word on a hierarchy; None: it doesn't any more."""
        life = self.machines[name].life
        return None if life.settled else later(life.begun, self.state.cluster.startup_grace_ms)

    # What runs here, and by what right

    def runs_on_authority(self, name: HierarchyId) -> bool:
        """Does anything of it run here, or may it, that only a majority's grants allow?"""
        machine = self.machines[name]
        if self.state.cluster.quorum is not Quorum.MAJORITY or machine.is_down:
            return False
        if self.is_left_alone(name):
            return False
        life = machine.life
        if life.goal is Goal.PROBE:
            return life.past.was_up or life.harmless_by is not None
        is_ending = life.leaving is not None or life.harmless_by is not None or machine.clears_away
        return life.goal is Goal.UP or is_ending

    def grants_end(self) -> list[Instant]:
        """With their margin, for all that runs on authority here; NEVER for what has none."""
        return [self.authority.safe_until(name) for name in self.machines if self.runs_on_authority(name)]

    def harmless_by(self) -> Instant:
        """When everything here must have ended unless authority is renewed; FOREVER if nothing runs on it.

        An instant in the past: not renewed in this life of the agent, or over. What an earlier life told
        the watchdogs then stays as it is, and runs out. Where it told nothing, `first_instant` stands in:
        else what was granted would run unguarded beside what wasn't. It is never later than by a grant that
        answers what is sent now, so that an agent that hangs is noticed as soon as ever (`authority.alone`).
        After its goodbye nobody grants it, and nobody takes over what it leaves running.
        """
        if self.state.said_goodbye:
            return FOREVER
        ends = self.grants_end()
        by = min(ends, default=FOREVER)
        if by == NEVER and (granted := [end for end in ends if end != NEVER]):
            by = min(self.state.first_instant, *granted)
        return by if by >= FOREVER else min(by, later(self.state.stepped_at, self.state.cluster.runs_ms))

    def is_late_to_begin(self, name: HierarchyId, at: Instant) -> bool:
        """Could the watchdog not end in time what begins to run on these grants? It waits for newer ones."""
        if self.authority.safe_until(name) - at >= self.state.watchdog_ms or self.runs_on_authority(name):
            return False
        self.deadlines.hope()
        return True

    def may_act_until(self, name: HierarchyId, at: Instant) -> Instant:
        """Until when this node may change for the hierarchy what others can see; the past: not at all."""
        if self.authority.standing(name, at) is not Standing.HELD:
            return NEVER
        return later(self.authority.safe_until(name), -self.state.cluster.margin_ms)

    def was_left_running(self, name: HierarchyId) -> bool:
        """Did this agent, or an earlier life of it, say that it leaves it running?"""
        register = self.authority.register(name)
        return register.owner == self.state.me and register.unattended

    def is_left_alone(self, name: HierarchyId) -> bool:
        """Is it still as an earlier life left it, with consent or with nothing that would end it?"""
        return name in self.state.left_alone and self.was_left_running(name)

    def resource_is_active(self, tag: Tag) -> bool:
        """Does it run here, or may it, as soon as what is in progress has ended?"""
        lives = (each.resources.get(tag) for each in self.state.hierarchies.values())
        return any(
            life is not None and (life.activity is not Activity.INACTIVE or life.running is not None)
            for life in lives
        )
