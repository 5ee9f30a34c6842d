"""Simulations of the pool planner over hours of load, which test its placement quality and its stability."""

from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.plan.pools.model import InstanceState, PoolSpec, Worker
from agent.plan.pools.planner import PlannerInput, Trend, apply_change, plan_changes
from agent.plan.pools.state import PoolState

STEP_MS, HOUR_MS = 30_000, 3_600_000


@dataclass
class SimulatedWorkers:
    """A set of simulated workers whose CPU load comes from the pool instances that the planner places on
    them.
    """

    nodes: tuple[NodeId, ...]
    demands: dict[HierarchyId, float]  # The total CPU demand of each pool, in units of one node.
    min_instances: int = 1
    noise: float = 0.0
    random: Random = field(default_factory=lambda: Random(1))
    pool_states: dict[HierarchyId, PoolState] = field(default_factory=dict)
    trends: dict[HierarchyId, Trend] = field(default_factory=dict)
    at_ms: int = 10**12
    change_count: int = 0

    def __post_init__(self) -> None:
        self.specs = [
            PoolSpec(
                hierarchy=Hierarchy(name=name, resources=(), nodes=self.nodes),
                least=self.min_instances,
                most=len(self.nodes),
            )
            for name in self.demands
        ]

    def shares(self, node: NodeId) -> dict[HierarchyId, float]:
        """Return the CPU share that each pool uses on the node."""
        return {
            name: need / len(self.pool_states[name].runs)
            for name, need in self.demands.items()
            if name in self.pool_states and node in self.pool_states[name].runs
        }

    def max_load(self) -> float:
        return max(sum(self.shares(node).values()) for node in self.nodes)

    def step(self) -> None:
        """Advance by 30 s, report the workers' load to the planner, and apply its changes."""
        self.at_ms += STEP_MS
        noisy = {node: 1 + self.random.uniform(-self.noise, self.noise) for node in self.nodes}
        workers = {
            node: Worker(
                node=node,
                cpu=sum(shares.values()) * noisy[node],
                shares={name: share * noisy[node] for name, share in shares.items()},
                instances={
                    name: InstanceState.UP if name in shares else InstanceState.DOWN for name in self.demands
                },
            )
            for node in self.nodes
            for shares in [self.shares(node)]
        }
        loads = {}
        for name, pool_state in self.pool_states.items():
            cpu = [workers[node].cpu or 0.0 for node in pool_state.runs]
            loads[name] = sum(cpu) / len(cpu)
            self.trends[name] = self.trends.get(name, Trend()).updated(loads[name], len(cpu), self.at_ms)
        view = PlannerInput(at_ms=self.at_ms, workers=workers, loads=loads, trends=self.trends)
        for change in plan_changes(self.specs, self.pool_states, view):
            self.change_count += 1
            self.pool_states[change.pool] = apply_change(
                self.pool_states.get(change.pool, PoolState()), change, self.at_ms
            )


def optimal_max_load(needs: list[float], nodes: int) -> float:
    """Return the load of the busiest node in the optimal placement, found by branch and bound."""
    ordered, least = sorted(needs, reverse=True), sum(needs)

    def place(loads: tuple[float, ...], left: int) -> None:
        nonlocal least
        if max(loads) >= least:
            return
        if left == len(ordered):
            least = max(loads)
            return
        for at, load in enumerate(loads):
            if load not in loads[:at]:  # Nodes with equal load are interchangeable.
                place((*loads[:at], load + ordered[left], *loads[at + 1 :]), left + 1)

    place((0.0,) * nodes, 0)
    return least


@pytest.mark.parametrize("seed", range(8))
def test_placement_of_ten_pools_on_eight_nodes_is_within_10_percent_of_optimum(seed: int) -> None:
    random, nodes = Random(seed), tuple(NodeId(f"app-{i}") for i in range(8))
    needs = {HierarchyId(f"pool-{i}"): random.uniform(0.05, 0.35) for i in range(10)}
    farm = SimulatedWorkers(nodes, needs)
    for _ in range(3 * HOUR_MS // STEP_MS):
        farm.step()
    assert farm.max_load() <= 1.1 * optimal_max_load([*needs.values()], len(nodes)) + 1e-9
    assert all(len(page.runs) == 1 for page in farm.pool_states.values())


@pytest.mark.parametrize(("need", "least"), list(product((0.5, 1.0, 2.2), (1, 2))))
def test_20_percent_load_noise_causes_at_most_two_changes_per_day(need: float, least: int) -> None:
    farm = SimulatedWorkers(
        tuple(NodeId(f"app-{i}") for i in range(5)),
        {HierarchyId("shop"): need},
        min_instances=least,
        noise=0.2,
    )
    for _ in range(2 * HOUR_MS // STEP_MS):  # Let the pool reach its steady size first.
        farm.step()
    farm.change_count = 0
    for _ in range(24 * HOUR_MS // STEP_MS):
        farm.step()
        assert len(farm.pool_states[HierarchyId("shop")].runs) >= least
    assert farm.change_count <= 2
