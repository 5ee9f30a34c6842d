"""Simulations of the pool planner over hours of load, which test its placement quality and its stability."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Hierarchy
from agent.pools.model import InstanceState, PoolSpec, Worker
from agent.pools.planner import Trend, View, carried_out, changes
from agent.pools.state import PoolState

STEP_MS, HOUR_MS = 30_000, 3_600_000


@dataclass
class Farm:
    """A set of simulated workers whose CPU load comes from the pool instances that the planner places on
    them.
    """

    nodes: tuple[NodeId, ...]
    needs: dict[HierarchyId, float]  # The total CPU demand of each pool, in units of one node.
    least: int = 1
    noise: float = 0.0
    random: Random = field(default_factory=lambda: Random(1))
    pages: dict[HierarchyId, PoolState] = field(default_factory=dict)
    trends: dict[HierarchyId, Trend] = field(default_factory=dict)
    at_ms: int = 10**12
    changed: int = 0

    def __post_init__(self) -> None:
        self.specs = [
            PoolSpec(
                hierarchy=Hierarchy(name=name, resources=(), nodes=self.nodes),
                least=self.least,
                most=len(self.nodes),
            )
            for name in self.needs
        ]

    def shares(self, node: NodeId) -> dict[HierarchyId, float]:
        """Return the CPU share that each pool uses on the node."""
        return {
            name: need / len(self.pages[name].runs)
            for name, need in self.needs.items()
            if name in self.pages and node in self.pages[name].runs
        }

    def busiest(self) -> float:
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
                    name: InstanceState.UP if name in shares else InstanceState.DOWN for name in self.needs
                },
            )
            for node in self.nodes
            for shares in [self.shares(node)]
        }
        loads = {}
        for name, pool_state in self.pages.items():
            cpu = [workers[node].cpu or 0.0 for node in pool_state.runs]
            loads[name] = sum(cpu) / len(cpu)
            self.trends[name] = self.trends.get(name, Trend()).after(loads[name], len(cpu), self.at_ms)
        view = View(at_ms=self.at_ms, workers=workers, loads=loads, trends=self.trends)
        for change in changes(self.specs, self.pages, view):
            self.changed += 1
            self.pages[change.pool] = carried_out(
                self.pages.get(change.pool, PoolState()), change, self.at_ms
            )


def best(needs: list[float], nodes: int) -> float:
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
    farm = Farm(nodes, needs)
    for _ in range(3 * HOUR_MS // STEP_MS):
        farm.step()
    assert farm.busiest() <= 1.1 * best([*needs.values()], len(nodes)) + 1e-9
    assert all(len(page.runs) == 1 for page in farm.pages.values())


@pytest.mark.parametrize(("need", "least"), list(product((0.5, 1.0, 2.2), (1, 2))))
def test_20_percent_load_noise_causes_at_most_two_changes_per_day(need: float, least: int) -> None:
    farm = Farm(
        tuple(NodeId(f"app-{i}") for i in range(5)), {HierarchyId("shop"): need}, least=least, noise=0.2
    )
    for _ in range(2 * HOUR_MS // STEP_MS):  # Let the pool reach its steady size first.
        farm.step()
    farm.changed = 0
    for _ in range(24 * HOUR_MS // STEP_MS):
        farm.step()
        assert len(farm.pages[HierarchyId("shop")].runs) >= least
    assert farm.changed <= 2
