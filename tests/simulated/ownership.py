"""Who may run what, looked at through a clock that no node sees.

With a majority:
(1) at most one node has authority over a hierarchy, as it counts itself, at any real instant;
(2) a restore or recovery starts only with authority, which is on this node's disk, and
(2b) while nothing of the hierarchy may run on any other machine (one that was suspended is left out, until
     it has been awake for the margin; where there is a watchdog alone, which stood still meanwhile, until its
     agent has run), and
(2c) where fencing is required, not while an owner it was taken from may live;
(3) it starts on no replica outside the newest in_sync: that a replica is in it, for it was copied first, is
    in force when it is on the owner's disk, that one isn't any more when a majority of the voters' disks
    hold it while their votes are the owner's; and
(4) on none that lacks an acknowledged write;
(5) a vote or claim that is told, on a heartbeat, in a message or to the arbiter, is on disk by then;
(6) only an owner writes an older register over a newer one at the arbiter (somebody edited that).
Without: (2); and (2b) where living nodes always hear each other, unless both claimed it in the same moment,
before either could hear the other: this mode settles that only afterwards.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from agent.core.authority.contract import Standing
from agent.core.authority.registers import after_reboot
from agent.core.authority.state import Stage
from agent.core.effects import AskArbiter, Effect, Publish, Send, StartAction
from agent.core.enums import Action, Fencing, Quorum
from agent.core.events import Event
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import HierarchyReport, Register, VoteRecord, VoteReply, VoteRequest
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Rule, broken

if TYPE_CHECKING:
    from tests.simulated.world import World


class Ownership(Rule):
    """See the top of this file."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._majority = world.cluster.quorum is Quorum.MAJORITY
        self._committed = dict[HierarchyId, Register]()
        self._rivals = dict[tuple[HierarchyId, int], set[NodeId]]()  # who acted on which term

    def stepped(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """(1), then what is said and started."""
        if self._majority:
            self._is_owned_once(machine, agent)
        for effect in effects:
            if isinstance(effect, StartAction):
                if effect.action in (Action.RESTORE, Action.RECOVER):
                    self._starts(machine, agent, effect)
            elif self._majority:
                self._says(machine, effect)
                if isinstance(effect, AskArbiter) and effect.write is not None:
                    self._overwrites(machine, agent, effect.write.register)

    def _is_owned_once(self, machine: Machine, agent: Agent) -> None:
        for name, seat in agent.node.state.quorum.seats.items():
            if seat.claim is None or len(self._world.claimants(name)) == 1:
                continue
            if len(holders := self._world.holders(name)) > 1:
                self._broken(machine, f"(1) {name} is owned by {holders}")

    def _says(self, machine: Machine, effect: Effect) -> None:
        me = machine.name
        match effect:
            case Publish(report):
                for each in report.hierarchies:
                    self._reports(machine, each)
            case Send(to, VoteReply(hierarchy=name, term=term, granted=True)):
                self._is_on_disk(machine, VoteRecord(hierarchy=name, term=term, candidate=to), "sent")
            case Send(_, VoteRequest(hierarchy=name, term=term)):
                self._is_on_disk(machine, VoteRecord(hierarchy=name, term=term, candidate=me), "asked for")
            case AskArbiter(hierarchy=name, write=record) if (
                record is not None and record.candidate is not None
            ):
                own = VoteRecord(hierarchy=name, term=record.term, candidate=me)
                self._is_on_disk(machine, own, "asked for at the arbiter")

    def _overwrites(self, machine: Machine, agent: Agent, new: Register) -> None:
        seat = agent.node.state.quorum.seats[new.hierarchy]
        if seat.arbiter.record is None or (seat.claim is not None and seat.claim.stage is Stage.OWNING):
            return
        old = seat.arbiter.record.register
        if (new.term, new.revision, new.held) < (old.term, old.revision, old.held):
            self._broken(machine, f"(6) {new} is written over {old}")

    def _reports(self, machine: Machine, told: HierarchyReport) -> None:
        if (stance := told.stance) is None:
            return
        said, name = told.register, told.register.hierarchy
        if stance.vote is not None:
            self._is_on_disk(machine, stance.vote, "told")
        if stance.claims:
            own = VoteRecord(hierarchy=name, term=stance.claims, candidate=machine.name)
            self._is_on_disk(machine, own, "claimed")
        disk = self._register_on_disk(machine, name)
        newer_is_on_its_way = (said.term, said.revision) < (disk.term, disk.revision)
        if said.owner is not None and said != disk and not newer_is_on_its_way:
            self._broken(machine, f"(5) told, and isn't on disk: {said}")

    def _starts(self, machine: Machine, agent: Agent, start: StartAction) -> None:
        world, name, authority = self._world, start.hierarchy, agent.node.parts.authority
        standing = authority.standing(name, machine.clock(world.now))
        if standing is not Standing.HELD:
            self._broken(machine, f"(2) {start} while {standing}")
        self._owns_on_disk(machine, authority.register(name), f"acted on with {start.action}")
        if others := self._forbidding(machine, agent, name):
            told = [(each.name, sorted(each.occupied)) for each in others]
            self._broken(machine, f"(2b) {start} while it may run on {told}")
        suspects = authority.register(name).suspects
        if suspects and self._majority and world.cluster.fencing is Fencing.REQUIRED:
            self._broken(machine, f"(2c) {start} before {suspects} were fenced")
        committed = self._committed_of(name)
        if committed.in_sync and machine.name not in committed.in_sync:
            self._broken(machine, f"(3) {start} though the voters hold {committed}")
        if world.mirrors and machine.name in world.mirrors[name].behind:
            self._broken(machine, f"(4) {start} though its replica lacks acknowledged writes")

    def recorded(self, register: Register) -> None:
        """(3): do a majority hold this whose votes are its owner's?"""
        known, owner = self._committed_of(register.hierarchy), register.owner
        if owner is None or (register.term, register.revision) < (known.term, known.revision):
            return
        votes = sum(
            register in each.disk.registers
            and self._vote_on_disk(each, register.hierarchy).candidate == owner
            for each in self._world.machines.values()
        )
        votes += self._world.arbiter.votes_for(register, self._world.machines[owner].cluster)
        if votes > self._world.cluster.voters // 2:
            self._committed[register.hierarchy] = register
        elif known.in_sync and register in self._world.machines[owner].disk.registers:
            both = tuple(sorted({*known.in_sync, *register.in_sync}))
            self._committed[register.hierarchy] = replace(register, in_sync=both)

    def slept(self, machine: Machine) -> None:
        """Once it wakes, it has the margin to find out that it is late."""
        self._world.at(machine.asleep_until, self._woke, machine, machine.boots)

    def _woke(self, machine: Machine, boots: int) -> None:
        if self._is_awake(machine, boots):
            due = machine.woke_at + 2 * self._world.cluster.margin_ms
            self._world.at(due, self._awake_for_long, machine, boots)

    def _awake_for_long(self, machine: Machine, boots: int) -> None:
        if not self._majority or not self._is_awake(machine, boots):
            return
        for name in [each.name for each in self._world.cluster.hierarchies]:
            others = self._others(machine, name)
            runs = machine.runs(self._world.tags(name))
            if runs and others and not any(map(self._is_excused, (machine, *others))):
                where = [each.name for each in others]
                self._broken(machine, f"(2b) {name} still runs here, and on {where}")

    def _is_awake(self, machine: Machine, boots: int) -> bool:
        return machine.powered and machine.boots == boots and machine.asleep_until <= self._world.now

    def _forbidding(self, machine: Machine, agent: Agent, name: HierarchyId) -> list[Machine]:
        """The other machines on which it may run, and mustn't while it is started here."""
        others = self._others(machine, name)
        if self._majority:
            return [each for each in others if not self._is_excused(each)]
        rivals = self._rivals.setdefault((name, agent.node.parts.authority.register(name).term), set())
        rivals.add(machine.name)
        return [each for each in others if each.name not in rivals and not self._world.setting.may_part]

    def _others(self, machine: Machine, name: HierarchyId) -> list[Machine]:
        tags = self._world.tags(name)
        return [each for each in self._world.machines.values() if each is not machine and each.runs(tags)]

    def _is_excused(self, machine: Machine) -> bool:
        just_woke = self._world.now - machine.woke_at <= 2 * self._world.cluster.margin_ms
        return just_woke or (machine.unaware and not self._world.setting.guarded)

    def _committed_of(self, name: HierarchyId) -> Register:
        return self._committed.setdefault(name, Register(hierarchy=name))

    # What is on disk

    def _is_on_disk(self, machine: Machine, vote: VoteRecord, what: str) -> None:
        """A later vote there is as good: it was told only where it was on disk before."""
        written = self._vote_on_disk(machine, vote.hierarchy)
        if written.term < vote.term or (written.term == vote.term and written != vote):
            self._broken(machine, f"(5) {what} before it is on disk: {vote}, there is {written}")

    def _owns_on_disk(self, machine: Machine, known: Register, what: str) -> None:
        written = self._register_on_disk(machine, known.hierarchy)
        vote = self._vote_on_disk(machine, known.hierarchy)
        is_granted = vote.candidate == machine.name if self._majority else written.term == known.term
        if written.owner != machine.name or not is_granted:
            self._broken(machine, f"(2) {what} before it is on disk: there are {written} and {vote}")

    @staticmethod
    def _vote_on_disk(machine: Machine, name: HierarchyId) -> VoteRecord:
        votes = (each for each in machine.disk.votes if each.hierarchy == name)
        return next(votes, VoteRecord(hierarchy=name))

    @staticmethod
    def _register_on_disk(machine: Machine, name: HierarchyId) -> Register:
        registers = (each for each in machine.disk.registers if each.hierarchy == name)
        written = next(registers, Register(hierarchy=name))
        return written if machine.disk_boot == machine.boots else after_reboot(written, machine.name)

    def _broken(self, machine: Machine, what: str) -> NoReturn:
        broken(machine, self._world.now, what)
