"""Nodes that count what they reach: their ways to it die, return and flap in the midst of everything else.

Each node counts as its agent does, now and then, and a death is noticed by one after the other. Whoever gives
a hierarchy to a node that reaches more
(r) had been behind it for CALM_MS, but for what its last heartbeats didn't tell yet; and
(s) hadn't done so within `failure_timeout`, unless its failures were forgotten.
"""

from __future__ import annotations

from itertools import pairwise
from random import Random
from typing import NamedTuple

from agent.core.effects import Effect, Kind, Notify
from agent.core.events import Event, ReachFound
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Reach
from agent.core.policy import reachability
from tests.simulated.machine import Agent, Machine
from tests.simulated.order import Order
from tests.simulated.ownership import Ownership
from tests.simulated.rule import Rule, broken
from tests.simulated.world import World
from tests.simulation import faults as faults_of
from tests.simulation import options as options_of
from tests.simulation.faults import Faults
from tests.simulation.run import begun, lived

TARGETS = 3
EVERY = 0.5  # times G: a node counts again
KINDS = ("back", "back", "back", "flap", "target", "blind")


class Counted(NamedTuple):
    """From then on this is what a node knew of itself."""

    at: int
    reached: int | None


class Backs(Rule):
    """See the top of this file."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.alive = TARGETS
        self.cut, self.blind = set[NodeId](), set[NodeId]()
        self._counted = dict[NodeId, list[Counted]]()
        self._gave = dict[tuple[NodeId, int, HierarchyId], int]()  # until when it may not again

    def begin(self, random: Random) -> None:
        """Every node counts, each at its own moments."""
        for name in self._world.machines:
            self._world.at(random.randrange(self._every_ms), self._count, name)

    def heal(self) -> None:
        """Every node reaches every target."""
        self.alive = TARGETS
        self.cut, self.blind = set(), set()

    @property
    def _every_ms(self) -> int:
        return max(1, int(EVERY * self._world.grant_ms))

    def _count(self, name: NodeId) -> None:
        world, machine = self._world, self._world.machines[name]
        world.at(world.now + self._every_ms, self._count, name)
        agent = machine.agent
        if agent is None or world.wakes(machine, agent) > world.now:
            return
        reached = 0 if name in self.cut else self.alive
        found = Reach(reached=reached, asked=TARGETS, mark="") if name not in self.blind else None
        for each, known in list(agent.node.parts.machines.items()):
            if name in known.spec.nodes and known.life.reach != found:
                world.step(machine, agent, ReachFound(machine.clock(world.now), each, found))

    def stepped(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Write down what each node knows; look whenever one gives something away for that."""
        if isinstance(event, ReachFound):
            reached = event.reach.reached if event.reach is not None else None
            self._counted.setdefault(machine.name, []).append(Counted(self._world.now, reached))
        for effect in effects:
            if not isinstance(effect, Notify) or (name := effect.notice.hierarchy) is None:
                continue
            key = machine.name, machine.boots, name
            if effect.notice.kind is Kind.FAILURES_CLEARED:
                self._gave.pop(key, None)
            held = [each for each in agent.node.state.failures if each.hierarchy == name and each.yielded]
            if effect.notice.kind is Kind.FAILOVER_BEGUN and held:
                self._gives(machine, agent, name)

    def _gives(self, machine: Machine, agent: Agent, name: HierarchyId) -> None:
        life = agent.node.state.hierarchies[name]
        assert life.leaving is not None, name
        assert life.leaving.successor is not None, name
        now, spec = self._world.now, agent.node.state.cluster.hierarchy(name)
        if (gap_ms := self._longest_gap(machine.name, life.leaving.successor)) > self._told_late_ms:
            text = f"(r) {name} goes to {life.leaving.successor}, which didn't reach more for {gap_ms} ms"
            broken(machine, now, text)
        key = machine.name, machine.boots, name
        if now < self._gave.get(key, 0):
            broken(machine, now, f"(s) {name} goes to {life.leaving.successor} too soon after the last time")
        self._gave[key] = now + int(spec.failure_timeout_ms * 0.99)
        self._world.counts["given to a node that reaches more"] += 1

    @property
    def _told_late_ms(self) -> int:
        """For how long a node may go on by what a peer said last: then that is lost."""
        return self._world.grant_ms + self._every_ms

    def _longest_gap(self, owner: NodeId, other: NodeId) -> int:
        """For how long within the last CALM_MS the other node didn't reach more, at most."""
        now = self._world.now
        begins = now - int(reachability.CALM_MS * 0.99)  # a clock may run fast
        changes = {each.at for node in (owner, other) for each in self._counted.get(node, ())}
        moments = [begins, *sorted(each for each in changes if begins < each < now), now]
        longest_ms = gap_ms = 0
        for since, until in pairwise(moments):
            gap_ms = 0 if self._is_ahead(owner, other, since) else gap_ms + until - since
            longest_ms = max(longest_ms, gap_ms)
        return longest_ms

    def _is_ahead(self, owner: NodeId, other: NodeId, at: int) -> bool:
        here, there = self._known(owner, at), self._known(other, at)
        return here is not None and there is not None and there > here

    def _known(self, node: NodeId, at: int) -> int | None:
        known = [each.reached for each in self._counted.get(node, ()) if each.at <= at]
        return known[-1] if known else None


class AmidFaults(Faults):
    """Every fault, and ways and targets that die and return meanwhile."""

    def __init__(self, world: World, backs: Backs, seed: int, until: int) -> None:
        super().__init__(world)
        random, self._backs = Random(seed + 5_000_000_029), backs
        backs.begin(random)
        for _ in range(random.randint(4, 12)):
            node, for_ms = random.choice(world.cluster.nodes), random.randrange(40 * world.grant_ms)
            world.at(random.randrange(until), self._befall, random.choice(KINDS), node, for_ms)

    def _befall(self, kind: str, node: NodeId, for_ms: int) -> None:
        world, backs = self._world, self._backs
        world.counts[f"fault {kind}"] += 1
        match kind:
            case "back":
                backs.cut.add(node)
                world.at(world.now + for_ms, backs.cut.discard, node)
            case "flap":
                self._flap(node, 20)
            case "blind":
                backs.blind.add(node)
                world.at(world.now + for_ms, backs.blind.discard, node)
            case "target":
                backs.alive = (backs.alive + 1) % (TARGETS + 1)

    def _flap(self, node: NodeId, times: int) -> None:
        if times and not self._healed:
            self._backs.cut ^= {node}
            self._world.at(self._world.now + self._world.grant_ms, self._flap, node, times - 1)

    def heal(self) -> None:
        """Every way works again."""
        self._backs.heal()
        super().heal()


def live(seed: int, scale: int = 0) -> World:
    """One seed from its beginning to its end; raises Violation."""
    options = options_of.draw(seed, scale=scale)
    schedule = faults_of.draw(options)
    with options_of.scaled(options.scale):
        world = begun(options, (Ownership, Order, Backs))
        backs = next(each for each in world.rules if isinstance(each, Backs))
        return lived(world, AmidFaults(world, backs, seed, schedule[-1].at), options, schedule)
