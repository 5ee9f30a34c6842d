"""Simulation of reachability-based handover, with backend connectivity faults added to the usual random
faults.

Each node periodically counts the targets that it can reach, as its agent does. Nodes count at different
moments, so they notice a failed target one after another.

Invariants, for an owner that hands a hierarchy over to a node that reaches more targets:
- (r) That node has reached more targets for `STABLE_LEAD_MS`, apart from a gap too short for its heartbeats
  to have reported.
- (s) The owner has made no such handover within `failure_timeout`, unless its failures were cleared.
"""

from itertools import pairwise
from random import Random
from typing import NamedTuple

from agent.core.effects import Effect, Kind, Notify
from agent.core.events import Event, ReachFound
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import ReachabilityReport
from agent.core.policy.moves import reachability
from tests.simulated.machine import Agent, Machine
from tests.simulated.order import OrderChecker
from tests.simulated.ownership import OwnershipChecker
from tests.simulated.rule import Checker, raise_violation
from tests.simulated.world import World
from tests.simulation import faults as faults_of
from tests.simulation import options as options_of
from tests.simulation.faults import FaultInjector
from tests.simulation.run import create_world, run_to_end

TARGETS = 3
PROBE_INTERVAL = 0.5  # In units of `dead_after`.
KINDS = ("back", "back", "back", "flap", "target", "blind")


class ReachSample(NamedTuple):
    """The number of targets that a node found reachable (None if unknown), valid from the time `at`."""

    at: int
    reached: int | None


class ReachabilityChecker(Checker):
    """A model of the targets that each node can reach, and a checker for handovers that are based on it.

    The letters in its messages refer to the invariants in the module docstring.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.live_targets = TARGETS
        self.cut_off_nodes, self.nodes_without_result = set[NodeId](), set[NodeId]()
        self._samples = dict[NodeId, list[ReachSample]]()
        # The earliest time of the next handover, by node, boot and hierarchy.
        self._next_handover_at = dict[tuple[NodeId, int, HierarchyId], int]()

    def start_probes(self, random: Random) -> None:
        """Start the periodic probes of every node, each at a random offset."""
        for name in self._world.machines:
            self._world.at(random.randrange(self._probe_interval_ms), self._probe, name)

    def heal(self) -> None:
        """Make every target reachable from every node."""
        self.live_targets = TARGETS
        self.cut_off_nodes, self.nodes_without_result = set(), set()

    @property
    def _probe_interval_ms(self) -> int:
        return max(1, int(PROBE_INTERVAL * self._world.grant_ms))

    def _probe(self, name: NodeId) -> None:
        world, machine = self._world, self._world.machines[name]
        world.at(world.now + self._probe_interval_ms, self._probe, name)
        agent = machine.agent
        if agent is None or world.resumes_at(machine, agent) > world.now:
            return
        reached = 0 if name in self.cut_off_nodes else self.live_targets
        found = (
            ReachabilityReport(reached=reached, asked=TARGETS, mark="")
            if name not in self.nodes_without_result
            else None
        )
        for hierarchy, state_machine in list(agent.node.context.machines.items()):
            if name in state_machine.spec.nodes and state_machine.state.reach != found:
                world.step(machine, agent, ReachFound(machine.clock(world.now), hierarchy, found))

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Record each node's probe results, and check every handover that is caused by reachability."""
        if isinstance(event, ReachFound):
            reached = event.reach.reached if event.reach is not None else None
            self._samples.setdefault(machine.name, []).append(ReachSample(self._world.now, reached))
        for effect in effects:
            if not isinstance(effect, Notify) or (name := effect.notice.hierarchy) is None:
                continue
            key = machine.name, machine.boots, name
            if effect.notice.kind is Kind.FAILURES_CLEARED:
                self._next_handover_at.pop(key, None)
            handovers = [
                failure
                for failure in agent.node.state.failures
                if failure.hierarchy == name and failure.yielded
            ]
            if effect.notice.kind is Kind.FAILOVER_BEGUN and handovers:
                self._check_handover(machine, agent, name)

    def _check_handover(self, machine: Machine, agent: Agent, name: HierarchyId) -> None:
        hierarchy = agent.node.state.hierarchies[name]
        assert hierarchy.leaving is not None, name
        assert hierarchy.leaving.successor is not None, name
        now, spec = self._world.now, agent.node.state.cluster.hierarchy(name)
        if (
            gap_ms := self._longest_gap(machine.name, hierarchy.leaving.successor)
        ) > self._max_report_delay_ms:
            text = (
                f"(r) {name} goes to {hierarchy.leaving.successor}, which didn't reach more for {gap_ms} ms"
            )
            raise_violation(machine, now, text)
        key = machine.name, machine.boots, name
        if now < self._next_handover_at.get(key, 0):
            raise_violation(
                machine, now, f"(s) {name} goes to {hierarchy.leaving.successor} too soon after the last time"
            )
        self._next_handover_at[key] = now + int(spec.failure_timeout_ms * 0.99)
        self._world.counts["given to a node that reaches more"] += 1

    @property
    def _max_report_delay_ms(self) -> int:
        """Return how long a node may rely on a peer's outdated count: one probe interval plus
        `dead_after`.
        """
        return self._world.grant_ms + self._probe_interval_ms

    def _longest_gap(self, owner: NodeId, other: NodeId) -> int:
        """Return the longest period in the last `STABLE_LEAD_MS` in which `other` reached no more than
        `owner`.
        """
        now = self._world.now
        begins = now - int(reachability.STABLE_LEAD_MS * 0.99)  # Allow for a clock that runs 1 % fast.
        changes = {sample.at for node in (owner, other) for sample in self._samples.get(node, ())}
        moments = [begins, *sorted(change_at for change_at in changes if begins < change_at < now), now]
        longest_ms = gap_ms = 0
        for since, until in pairwise(moments):
            gap_ms = 0 if self._is_ahead(owner, other, since) else gap_ms + until - since
            longest_ms = max(longest_ms, gap_ms)
        return longest_ms

    def _is_ahead(self, owner: NodeId, other: NodeId, at: int) -> bool:
        owner_count, other_count = self._count_at(owner, at), self._count_at(other, at)
        return owner_count is not None and other_count is not None and other_count > owner_count

    def _count_at(self, node: NodeId, at: int) -> int | None:
        known = [sample.reached for sample in self._samples.get(node, ()) if sample.at <= at]
        return known[-1] if known else None


class ReachabilityFaultInjector(FaultInjector):
    """A fault injector that adds failures and recoveries of targets, and of the nodes' routes to them."""

    def __init__(self, world: World, model: ReachabilityChecker, seed: int, until: int) -> None:
        super().__init__(world)
        random, self._model = Random(seed + 5_000_000_029), model
        model.start_probes(random)
        for _ in range(random.randint(4, 12)):
            node, for_ms = random.choice(world.cluster.nodes), random.randrange(40 * world.grant_ms)
            world.at(
                random.randrange(until), self._inject_reachability_fault, random.choice(KINDS), node, for_ms
            )

    def _inject_reachability_fault(self, kind: str, node: NodeId, for_ms: int) -> None:
        world, model = self._world, self._model
        world.counts[f"fault {kind}"] += 1
        match kind:
            case "back":
                model.cut_off_nodes.add(node)
                world.at(world.now + for_ms, model.cut_off_nodes.discard, node)
            case "flap":
                self._flap(node, 20)
            case "blind":
                model.nodes_without_result.add(node)
                world.at(world.now + for_ms, model.nodes_without_result.discard, node)
            case "target":
                model.live_targets = (model.live_targets + 1) % (TARGETS + 1)

    def _flap(self, node: NodeId, times: int) -> None:
        if times and not self._healed:
            self._model.cut_off_nodes ^= {node}
            self._world.at(self._world.now + self._world.grant_ms, self._flap, node, times - 1)

    def heal(self) -> None:
        """Make all targets reachable again, and remove all other faults."""
        self._model.heal()
        super().heal()


def run_seed(seed: int, scale: int = 0) -> World:
    """Run one seed with reachability faults to its end. Raise `ViolationError` if an invariant is
    violated.
    """
    options = options_of.generate(seed, scale=scale)
    schedule = faults_of.generate(options)
    with options_of.scaled(options.scale):
        world = create_world(options, (OwnershipChecker, OrderChecker, ReachabilityChecker))
        model = next(checker for checker in world.checkers if isinstance(checker, ReachabilityChecker))
        return run_to_end(
            world, ReachabilityFaultInjector(world, model, seed, schedule[-1].at), options, schedule
        )
