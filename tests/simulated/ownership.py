"""Invariant checks on ownership, evaluated in global simulation time, which no node can observe.

Invariants with majority quorum:
- (1) At any instant, at most one node believes that it has authority over a hierarchy.
- (2) A node starts a restore or recover only while it has authority and its ownership is on its disk.
- (2b) It does so only while no resource of the hierarchy may be running on another host. A suspended host is
  exempt until it has been awake for twice the takeover margin. If that host has only a watchdog, which does
  not count during a suspension, it is also exempt until its agent has taken a step.
- (2c) If fencing is required, it does so only after the previous owners have been fenced.
- (3) No node starts on a replica outside the newest in-sync set. An addition to the set takes effect when it
  is on the owner's disk, because the replica was resynced first. A removal takes effect when a majority of
  voters have stored it while voting for the owner.
- (4) No node starts on a replica that lacks an acknowledged write.
- (5) A vote or claim is on disk before it is sent in a heartbeat, in a message or to the arbiter.
- (6) Only an owner overwrites a newer register at the arbiter with an older one, which is needed if the
  arbiter's record was edited by hand.

Without quorum, (2) holds. (2b) holds if running nodes can always reach each other, unless two nodes claim the
hierarchy simultaneously, which this mode resolves only afterwards.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.registers import after_reboot
from agent.core.authority.state import Stage
from agent.core.effects import AskArbiter, Effect, Publish, Send, StartAction
from agent.core.enums import Action, Fencing, Quorum
from agent.core.events import Event
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import HierarchyReport, Register, VoteRecord, VoteReply, VoteRequest
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Checker, raise_violation

if TYPE_CHECKING:
    from tests.simulated.world import World


class OwnershipChecker(Checker):
    """A checker for mutual exclusion, durable votes and replica safety.

    The numbers in its messages refer to the invariants in the module docstring.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._majority = world.cluster.quorum is Quorum.MAJORITY
        self._committed = dict[HierarchyId, Register]()
        self._rivals = dict[tuple[HierarchyId, int], set[NodeId]]()  # The nodes that acted in each term.

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Check that each hierarchy has at most one owner, then check the messages and actions of the
        step.
        """
        if self._majority:
            self._check_single_owner(machine, agent)
        for effect in effects:
            if isinstance(effect, StartAction):
                if effect.action in (Action.RESTORE, Action.RECOVER):
                    self._check_start(machine, agent, effect)
            elif self._majority:
                self._check_outgoing(machine, effect)
                if isinstance(effect, AskArbiter) and effect.write is not None:
                    self._check_arbiter_write(machine, agent, effect.write.register)

    def _check_single_owner(self, machine: Machine, agent: Agent) -> None:
        for name, election in agent.node.state.quorum.seats.items():
            if election.claim is None or len(self._world.claimants(name)) == 1:
                continue
            if len(holders := self._world.holders(name)) > 1:
                self._fail(machine, f"(1) {name} is owned by {holders}")

    def _check_outgoing(self, machine: Machine, effect: Effect) -> None:
        me = machine.name
        match effect:
            case Publish(report):
                for hierarchy_report in report.hierarchies:
                    self._check_report(machine, hierarchy_report)
            case Send(to, VoteReply(hierarchy=name, term=term, granted=True)):
                self._check_vote_on_disk(machine, VoteRecord(hierarchy=name, term=term, candidate=to), "sent")
            case Send(_, VoteRequest(hierarchy=name, term=term)):
                self._check_vote_on_disk(
                    machine, VoteRecord(hierarchy=name, term=term, candidate=me), "requested"
                )
            case AskArbiter(hierarchy=name, write=record) if (
                record is not None and record.candidate is not None
            ):
                own = VoteRecord(hierarchy=name, term=record.term, candidate=me)
                self._check_vote_on_disk(machine, own, "requested at the arbiter")

    def _check_arbiter_write(self, machine: Machine, agent: Agent, new: Register) -> None:
        election = agent.node.state.quorum.seats[new.hierarchy]
        if election.arbiter.record is None or (
            election.claim is not None and election.claim.stage is Stage.OWNING
        ):
            return
        old = election.arbiter.record.register
        if (new.term, new.revision, new.held) < (old.term, old.revision, old.held):
            self._fail(machine, f"(6) {new} is written over {old}")

    def _check_report(self, machine: Machine, report: HierarchyReport) -> None:
        if (vote_state := report.stance) is None:
            return
        reported, name = report.register, report.register.hierarchy
        if (vote := vote_state.vote) is not None:
            # A suspended grant names no candidate, so only its term must be on disk.
            candidate = vote.candidate or self._vote_on_disk(machine, name).candidate
            self._check_vote_on_disk(machine, replace(vote, candidate=candidate), "reported")
        if vote_state.claims:
            own = VoteRecord(hierarchy=name, term=vote_state.claims, candidate=machine.name)
            self._check_vote_on_disk(machine, own, "claimed")
        disk = self._register_on_disk(machine, name)
        disk_is_newer = (reported.term, reported.revision) < (disk.term, disk.revision)
        if reported.owner is not None and reported != disk and not disk_is_newer:
            self._fail(machine, f"(5) a register was reported before it was on disk: {reported}")

    def _check_start(self, machine: Machine, agent: Agent, start: StartAction) -> None:
        world, name, authority = self._world, start.hierarchy, agent.node.context.authority
        status = authority.status(name, machine.clock(world.now))
        if status is not AuthorityStatus.HELD:
            self._fail(machine, f"(2) {start} while {status}")
        self._check_ownership_on_disk(machine, authority.register(name), f"acted on with {start.action}")
        if others := self._conflicting_hosts(machine, agent, name):
            occupied = [(other.name, sorted(other.occupied)) for other in others]
            self._fail(machine, f"(2b) {start} while it may run on {occupied}")
        suspects = authority.register(name).suspects
        if suspects and self._majority and world.cluster.fencing is Fencing.REQUIRED:
            self._fail(machine, f"(2c) {start} before {suspects} were fenced")
        committed = self._committed_register(name)
        if committed.in_sync and machine.name not in committed.in_sync:
            self._fail(machine, f"(3) {start} outside the in-sync set of the committed {committed}")
        if world.mirrors and machine.name in world.mirrors[name].stale:
            self._fail(machine, f"(4) {start} though its replica lacks acknowledged writes")

    def on_register_stored(self, register: Register) -> None:
        """Update the committed register for invariant (3) after a voter has stored `register`.

        A register is committed when a majority of voters have stored it while voting for its owner. Before
        that, only its additions to the in-sync set take effect, once it is on the owner's disk.
        """
        known, owner = self._committed_register(register.hierarchy), register.owner
        if owner is None or (register.term, register.revision) < (known.term, known.revision):
            return
        votes = sum(
            register in machine.disk.registers
            and self._vote_on_disk(machine, register.hierarchy).candidate == owner
            for machine in self._world.machines.values()
        )
        votes += self._world.arbiter.votes_for(register, self._world.machines[owner].cluster)
        if votes > self._world.cluster.voters // 2:
            self._committed[register.hierarchy] = register
        elif known.in_sync and register in self._world.machines[owner].disk.registers:
            both = tuple(sorted({*known.in_sync, *register.in_sync}))
            self._committed[register.hierarchy] = replace(register, in_sync=both)

    def on_suspend(self, machine: Machine) -> None:
        """Schedule a check that the host stops what it no longer owns within twice the margin after it
        resumes.
        """
        self._world.at(machine.asleep_until, self._on_resume, machine, machine.boots)

    def _on_resume(self, machine: Machine, boots: int) -> None:
        if self._is_awake(machine, boots):
            due = machine.woke_at + 2 * self._world.cluster.margin_ms
            self._world.at(due, self._check_after_resume, machine, boots)

    def _check_after_resume(self, machine: Machine, boots: int) -> None:
        if not self._majority or not self._is_awake(machine, boots):
            return
        for name in [spec.name for spec in self._world.cluster.hierarchies]:
            others = self._other_running_hosts(machine, name)
            runs = machine.runs(self._world.tags(name))
            if runs and others and not any(map(self._is_exempt, (machine, *others))):
                where = [other.name for other in others]
                self._fail(machine, f"(2b) {name} still runs on this resumed host and also on {where}")

    def _is_awake(self, machine: Machine, boots: int) -> bool:
        return machine.powered and machine.boots == boots and machine.asleep_until <= self._world.now

    def _conflicting_hosts(self, machine: Machine, agent: Agent, name: HierarchyId) -> list[Machine]:
        """Return the other hosts that may be running the hierarchy, and whose doing so makes this start
        unsafe.
        """
        others = self._other_running_hosts(machine, name)
        if self._majority:
            return [other for other in others if not self._is_exempt(other)]
        rivals = self._rivals.setdefault((name, agent.node.context.authority.register(name).term), set())
        rivals.add(machine.name)
        return [
            other for other in others if other.name not in rivals and not self._world.setting.may_partition
        ]

    def _other_running_hosts(self, machine: Machine, name: HierarchyId) -> list[Machine]:
        tags = self._world.tags(name)
        return [other for other in self._world.machines.values() if other is not machine and other.runs(tags)]

    def _is_exempt(self, machine: Machine) -> bool:
        just_woke = self._world.now - machine.woke_at <= 2 * self._world.cluster.margin_ms
        return just_woke or (machine.suspend_unnoticed and not self._world.setting.guarded)

    def _committed_register(self, name: HierarchyId) -> Register:
        return self._committed.setdefault(name, Register(hierarchy=name))

    # Durable state

    def _check_vote_on_disk(self, machine: Machine, vote: VoteRecord, usage: str) -> None:
        """Raise `ViolationError` unless the host's disk has this vote or a vote in a later term.

        A later vote is accepted because it overwrites the earlier one, which was on disk before it was sent.
        """
        written = self._vote_on_disk(machine, vote.hierarchy)
        if written.term < vote.term or (written.term == vote.term and written != vote):
            self._fail(machine, f"(5) {usage} before it is on disk: {vote}, there is {written}")

    def _check_ownership_on_disk(self, machine: Machine, known: Register, usage: str) -> None:
        written = self._register_on_disk(machine, known.hierarchy)
        vote = self._vote_on_disk(machine, known.hierarchy)
        is_granted = vote.candidate == machine.name if self._majority else written.term == known.term
        if written.owner != machine.name or not is_granted:
            self._fail(machine, f"(2) {usage} before it is on disk: there are {written} and {vote}")

    @staticmethod
    def _vote_on_disk(machine: Machine, name: HierarchyId) -> VoteRecord:
        votes = (vote for vote in machine.disk.votes if vote.hierarchy == name)
        return next(votes, VoteRecord(hierarchy=name))

    @staticmethod
    def _register_on_disk(machine: Machine, name: HierarchyId) -> Register:
        registers = (register for register in machine.disk.registers if register.hierarchy == name)
        written = next(registers, Register(hierarchy=name))
        return written if machine.disk_boot == machine.boots else after_reboot(written, machine.name)

    def _fail(self, machine: Machine, description: str) -> NoReturn:
        raise_violation(machine, self._world.now, description)
