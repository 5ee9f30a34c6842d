"""A cluster in memory: the lives of its agents, whose decisions are carried out here."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from agent.core.effects import (
    Answer,
    AskArbiter,
    CancelAction,
    ControlKit,
    Durable,
    Effect,
    Fence,
    FenceMyself,
    Kind,
    Notice,
    Notify,
    Persist,
    ProbeOutside,
    Publish,
    SayGoodbye,
    Send,
    StartAction,
)
from agent.core.events import (
    ClockRead,
    CommandGiven,
    ConfigLoaded,
    Departing,
    Event,
    FencingEnded,
    OutsideProbed,
    ReplicasChanged,
    Stopping,
    Suspected,
    Tick,
)
from agent.core.ids import HierarchyId, NodeId, RequestId, Tag
from agent.core.messages import Command, Register
from agent.core.model import Cluster
from agent.core.node import Node
from agent.core.policy.shutdown import left_running
from agent.core.protocol_version import FIRST
from agent.i18n import texts
from tests.simulated.agenda import Call
from tests.simulated.arbiter import Arbiter
from tests.simulated.at_the_end import AtTheEnd
from tests.simulated.disks import Disks
from tests.simulated.kits import Kits
from tests.simulated.lifeline import Lifeline
from tests.simulated.machine import FAR_MS, Agent, Machine, Session
from tests.simulated.machines import Delivery, Machines
from tests.simulated.mirror import Mirror, all_in_sync
from tests.simulated.network import Network
from tests.simulated.order import Order
from tests.simulated.ownership import Ownership
from tests.simulated.rule import Rule
from tests.simulated.script import Script
from tests.simulated.setting import Setting

LEAVES_WITHIN = 2  # times G: then an agent that stops ends without a goodbye
OUTSIDE = 3  # addresses of isolation_check
EVERY_RULE = (Ownership, Order, AtTheEnd)


class World(Machines):
    """See the top of this file. `G` is dead_after, in the world's milliseconds."""

    def __init__(
        self,
        cluster: Cluster,
        setting: Setting | None = None,
        script: Script | None = None,
        rules: Sequence[Callable[[World], Rule]] = EVERY_RULE,
    ) -> None:
        """Every machine is powered, no agent runs."""
        super().__init__(cluster, setting or Setting())
        self.script = script or Script()
        self.random = self.script.random
        self.network = Network(self, self.random)
        self.arbiter = Arbiter(self, self.random)
        self.kits = Kits(self)
        self.disks = Disks(self)
        self.lifeline = Lifeline(self)
        self.mirrors = dict[HierarchyId, Mirror]()
        self.counts = defaultdict[str, int](int)  # what happened, to see what a run was worth
        self.steps = 0
        self.told: list[tuple[int, NodeId, Notice]] = []  # as the core made them: most have no text
        self.listeners: list[Callable[[Machine, Notice], None]] = []  # who acts at the moment of a notice
        self.actions: list[tuple[int, NodeId, StartAction]] = []
        self.asked: dict[RequestId, tuple[int, Agent]] = {}  # operators' commands, and whom
        self.answers: dict[RequestId, Answer] = {}
        self.reached: dict[NodeId, int] = {}  # of OUTSIDE addresses; all of them unless it says less
        self.probes: list[NodeId] = []  # who asked them
        self.shots: list[tuple[NodeId, NodeId]] = []  # who fenced whom
        self.fenced: list[NodeId] = []  # who fenced itself
        self.struck_by = 0  # when the last fence that was ordered has struck
        self._lives = self._requests = 0
        self.rules = [each(self) for each in rules]

    @property
    def notices(self) -> list[tuple[int, NodeId, Notice]]:
        """What was `told`, with the texts that people read."""
        return [
            (at, node, replace(each, text=texts().event(each.phrase, each.text)))
            for at, node, each in self.told
        ]

    def replicate(self) -> None:
        """Before anything starts: every copy is whole, and applications write."""
        self.mirrors.update({each.name: Mirror(self, each.name) for each in self.cluster.hierarchies})
        for machine in self.machines.values():
            machine.disk = all_in_sync(self.cluster)
        for mirror in self.mirrors.values():
            self.at(self.grant_ms, mirror.turn)

    # Machines and agents

    def start(self, *names: NodeId) -> None:
        """Start the agent on these machines (none named: on all), where there is none."""
        for name in names or self.cluster.nodes:
            machine = self.machines[name]
            if machine.powered and machine.agent is None:
                self._start(machine)

    def _start(self, machine: Machine) -> None:
        at, same_boot = machine.clock(self.now), machine.disk_boot == machine.boots
        me, speaks = machine.name, self.script.installed(machine)
        begin = partial(
            Node.starting,
            me,
            machine.cluster,
            machine.disk,
            at,
            same_boot=same_boot,
            speaks=speaks,
            machine=machine.id,
        )
        self._lives += 1
        sessions = {peer: Session() for peer in machine.cluster.nodes if peer != me}
        agent = machine.agent = Agent(begin, begin(), self._lives, sessions)
        self.step(machine, agent, self.lifeline.ready(machine, speaks))
        self.step(machine, agent, ClockRead(at, self.now + 1))
        self.network.beat(machine, agent)

    def depart(self, name: NodeId) -> None:
        """The machine is about to be shut down."""
        machine, agent = self.machines[name], self.machines[name].agent
        if agent is not None and self.wakes(machine, agent) <= self.now:
            self.step(machine, agent, Departing(machine.clock(self.now)))

    def stop(self, name: NodeId, stays_ms: int = 0) -> None:
        """The agent ends cleanly, or after a while without a goodbye; what runs goes on.

        `stays_ms`: once it may say goodbye it votes so much longer, as for a peer that stops with it.
        """
        machine, agent = self.machines[name], self.machines[name].agent
        if agent is None or self.wakes(machine, agent) > self.now:
            return
        agent.stays_ms = stays_ms
        self.step(machine, agent, Stopping(machine.clock(self.now)))
        if machine.is_run_by(agent):
            self.deliver_to(machine, agent, LEAVES_WITHIN * self.grant_ms, self._end, machine, agent)

    def _leave(self, machine: Machine, agent: Agent) -> None:
        agent.leaving = True
        self.network.speak(machine, agent)
        machine.agent, machine.bites_at = None, None
        self.counts["goodbyes"] += 1
        self.counts["goodbyes while services run"] += bool(machine.occupied)

    def crash(self, name: NodeId) -> None:
        """The agent is killed; what runs goes on, what it was writing may or may not be on disk."""
        machine, agent = self.machines[name], self.machines[name].agent
        if agent is not None:
            self._end(machine, agent)

    def _end(self, machine: Machine, agent: Agent) -> None:
        if agent.writing and agent.to_persist and not machine.disk_full and self.random.random() < 0.5:
            self.disks.write(machine, agent.to_persist)
        elif agent.writing:
            self.counts["records lost by a crash"] += 1
        machine.agent = None

    def power_off(self, name: NodeId) -> None:
        """The machine is dead; nothing runs there."""
        machine = self.machines[name]
        machine.agent, machine.powered, machine.bites_at, machine.asleep_until = None, False, None, 0
        machine.watched = machine.unaware = False
        machine.used, machine.left_running = False, ()
        machine.occupied.clear()
        machine.working.clear()

    def boot(self, name: NodeId) -> None:
        """The machine comes up, with an agent and a clock that starts anew."""
        machine = self.machines[name]
        if not machine.powered and not machine.scrapped:
            machine.powered, machine.boots, machine.booted_at = True, machine.boots + 1, self.now
            self.start(name)

    def shut_down(self, name: NodeId) -> None:
        """As systemd does it: leave, end the agent, switch the machine off."""
        self.depart(name)
        self.run(self.grant_ms)
        self.stop(name)
        self.run(self.grant_ms)
        self.power_off(name)

    def pause(self, name: NodeId, ms: int) -> None:
        """The agent is stopped by SIGSTOP, and goes on; its machine doesn't stop."""
        if (agent := self.machines[name].agent) is not None:
            agent.stopped_until = max(agent.stopped_until, self.now + ms)

    def breaks(self, name: NodeId, tag: Tag, *, killed: bool = False) -> None:
        """A resource stops working by itself; if its process was killed, its agent hears of it at once.

        Or when it wakes, if its machine is suspended.
        """
        machine, agent = self.machines[name], self.machines[name].agent
        machine.working.discard(tag)
        if killed and agent is not None:
            Delivery(self, machine, agent, Call(self._suspect, (machine, agent, tag))).happen()

    def _suspect(self, machine: Machine, agent: Agent, tag: Tag) -> None:
        self.step(machine, agent, Suspected(machine.clock(self.now), tag))

    def sleep(self, name: NodeId, ms: int) -> None:
        """The machine is suspended; what reaches it meanwhile waits, its watchdog too."""
        machine = self.machines[name]
        if machine.powered and machine.asleep_until <= self.now:
            machine.asleep_until = machine.woke_at = self.now + ms
            machine.unaware, machine.slept = True, machine.agent
            self.lifeline.slept(machine, ms)
            for rule in self.rules:
                rule.slept(machine)

    def reload(self, cluster: Cluster, *names: NodeId, altered: tuple[Tag, ...] = ()) -> None:
        """A new configuration; on these nodes only, if some are named."""
        self.cluster = cluster
        for name in names or cluster.nodes:
            self.edit(name, cluster, altered)

    def edit(self, name: NodeId, cluster: Cluster, altered: tuple[Tag, ...] = ()) -> None:
        """One node's file differs from the others' from now on."""
        machine, agent = self.machines[name], self.machines[name].agent
        machine.cluster = cluster
        if agent is not None:
            Delivery(self, machine, agent, Call(self._load, (machine, agent, cluster, altered))).happen()

    def _load(self, machine: Machine, agent: Agent, cluster: Cluster, altered: tuple[Tag, ...]) -> None:
        self.step(machine, agent, ConfigLoaded(machine.clock(self.now), cluster, altered=altered))

    def lose_disk(self, name: NodeId) -> None:
        """The machine dies, and its state with it; it comes back with an empty disk."""
        self.power_off(name)
        self.machines[name].disk = Durable()

    def command(self, name: NodeId, command: Command, user: str = "") -> RequestId:
        """An operator's command to one node's agent; the answer is in `answers` some time later."""
        machine = self.machines[name]
        self._requests += 1
        request = RequestId(f"r{self._requests}")
        if machine.agent is not None and self.wakes(machine, machine.agent) <= self.now:
            self.asked[request] = self.now, machine.agent
            self.step(machine, machine.agent, CommandGiven(machine.clock(self.now), request, command, user))
        return request

    def amend(self, machine: Machine, agent: Agent, name: HierarchyId, in_sync: tuple[NodeId, ...]) -> None:
        """The mirror's owner changes with whom it is in sync."""
        tag = self.cluster.hierarchy(name).replicated[0]
        self.step(machine, agent, ReplicasChanged(machine.clock(self.now), name, tag, in_sync))

    def die(self, machine: Machine, of: str) -> None:
        """A reset; it may boot again later."""
        self.counts[f"resets by {of}"] += 1
        name = next(name for name, each in self.machines.items() if each is machine)
        self.power_off(name)
        if (ms := self.script.off_for_ms()) is not None:
            self.at(self.now + ms, self.boot, name)

    # One step

    def step(self, machine: Machine, agent: Agent, event: Event) -> None:
        """Give a node an event, carry its effects out, let the rules look."""
        if not machine.is_run_by(agent):
            return
        self.steps += 1
        if machine.unaware and machine.slept is agent:
            machine.unaware, machine.woke_at = False, self.now
        effects = agent.node.step(event)
        if agent.node.state.speaks > FIRST:
            machine.left_running = left_running(agent.node.parts)
        for rule in self.rules:
            rule.stepped(machine, agent, event, effects)
        for effect in effects:
            if machine.is_run_by(agent) or isinstance(effect, Notify):  # its last words are heard
                self._carry_out(machine, agent, effect)
        if not machine.is_run_by(agent):
            return
        if machine.bites_at is not None or machine.used:
            self.lifeline.told(machine, agent)
        agent.deadline = agent.node.next_deadline()
        due = machine.when(agent.deadline)
        if due < agent.tick_due:
            agent.tick_due = due
            self.at(due, self._tick, machine, agent)

    def _tick(self, machine: Machine, agent: Agent) -> None:
        if not machine.is_run_by(agent) or agent.tick_due > self.now:
            return
        if (wakes := self.wakes(machine, agent)) > self.now:
            agent.tick_due = wakes
            self.at(wakes, self._tick, machine, agent)
            return
        agent.tick_due, at = FAR_MS, machine.clock(self.now)
        if at >= agent.deadline:
            self.step(machine, agent, Tick(at))
        else:
            agent.tick_due = machine.when(agent.deadline)
            self.at(agent.tick_due, self._tick, machine, agent)

    def _carry_out(self, machine: Machine, agent: Agent, effect: Effect) -> None:  # noqa: C901, PLR0912 (one case each)
        match effect:
            case Persist():
                self.disks.persist(machine, agent, effect)
            case Publish():
                agent.report = effect.report
                self.network.speak(machine, agent)
            case Send():
                self.network.send(machine, agent, effect.to, effect.message)
            case AskArbiter():
                self.arbiter.ask(machine, agent, effect)
            case SayGoodbye():
                if agent.stays_ms:
                    self.deliver_to(machine, agent, agent.stays_ms, self._leave, machine, agent)
                else:
                    self._leave(machine, agent)
            case ProbeOutside():
                self.probes.append(machine.name)
                reached = self.reached.get(machine.name, OUTSIDE) * self.arbiter.is_reached_by(machine)
                self.deliver_to(
                    machine, agent, 1 + self.grant_ms // 20, self._probed, machine, agent, reached
                )
            case Fence(node):
                self._fence(machine, agent, node)
            case StartAction():
                self.kits.act(machine, agent, effect)
            case CancelAction(action):
                self.kits.cancel(machine, agent, action)
            case ControlKit():
                self.kits.control(machine, agent, effect)
            case FenceMyself():
                self.fenced.append(machine.name)
                self.die(machine, "the agent itself")
            case Answer(request):
                self.answers[request] = effect
            case Notify(notice):
                self.counts["takeovers"] += notice.kind is Kind.OWNERSHIP_TAKEN
                self.told.append((self.now, machine.name, notice))
                for listener in self.listeners:
                    listener(machine, notice)

    def _probed(self, machine: Machine, agent: Agent, reached: int) -> None:
        self.step(machine, agent, OutsideProbed(machine.clock(self.now), reached, OUTSIDE))

    def _fence(self, machine: Machine, agent: Agent, node: NodeId) -> None:
        """By an API in the same outside as the arbiter; it may work and nobody learn of it."""
        self.shots.append((machine.name, node))
        ms, strikes, told = self.script.shot(reached=self.arbiter.is_reached_by(machine))
        if strikes:
            self.at(self.now + ms, self.die, (machine.knows or self.machines)[node], "a peer")
            self.struck_by = max(self.struck_by, self.now + ms)
        self.deliver_to(machine, agent, ms + 1, self._fenced, machine, agent, node, told)

    def _fenced(self, machine: Machine, agent: Agent, node: NodeId, fenced: bool) -> None:
        text = "it is stopped" if fenced else "no answer in time"
        self.step(machine, agent, FencingEnded(machine.clock(self.now), node, fenced, text))

    def recorded(self, register: Register) -> None:
        """A voter, or the arbiter, has it on disk."""
        for rule in self.rules:
            rule.recorded(register)

    def verify(self) -> None:
        """What is checked at the end."""
        for rule in self.rules:
            rule.ended()
