"""Pools on simulated nodes for hours: where instances come to be, and how often that changes."""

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
    """Nodes whose processors are busy with what their instances need."""

    nodes: tuple[NodeId, ...]
    needs: dict[HierarchyId, float]  # of one node's processors, by all instances of a pool together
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
        """What each pool takes there."""
        return {
            name: need / len(self.pages[name].runs)
            for name, need in self.needs.items()
            if name in self.pages and node in self.pages[name].runs
        }

    def busiest(self) -> float:
        return max(sum(self.shares(node).values()) for node in self.nodes)

    def step(self) -> None:
        """Half a minute."""
        self.at_ms += STEP_MS
        noisy = {node: 1 + self.random.uniform(-self.noise, self.noise) for node in self.nodes}
        workers = {
            node: Worker(
                node=node,
                cpu=sum(shares.values()) * noisy[node],
                shares={name: each * noisy[node] for name, each in shares.items()},
                instances={
                    name: InstanceState.UP if name in shares else InstanceState.DOWN for name in self.needs
                },
            )
            for node in self.nodes
            for shares in [self.shares(node)]
        }
        loads = {}
        for name, page in self.pages.items():
            cpu = [workers[node].cpu or 0.0 for node in page.runs]
            loads[name] = sum(cpu) / len(cpu)
            self.trends[name] = self.trends.get(name, Trend()).after(loads[name], len(cpu), self.at_ms)
        view = View(at_ms=self.at_ms, workers=workers, loads=loads, trends=self.trends)
        for change in changes(self.specs, self.pages, view):
            self.changed += 1
            self.pages[change.pool] = carried_out(
                self.pages.get(change.pool, PoolState()), change, self.at_ms
            )


def best(needs: list[float], nodes: int) -> float:
    """The busiest node's load in the best of all ways to spread them."""
    ordered, least = sorted(needs, reverse=True), sum(needs)

    def place(loads: tuple[float, ...], left: int) -> None:
        nonlocal least
        if max(loads) >= least:
            return
        if left == len(ordered):
            least = max(loads)
            return
        for at, load in enumerate(loads):
            if load not in loads[:at]:  # nodes that are equal now are equal for the rest
                place((*loads[:at], load + ordered[left], *loads[at + 1 :]), left + 1)

    place((0.0,) * nodes, 0)
    return least


@pytest.mark.parametrize("seed", range(8))
def test_ten_pools_on_eight_nodes_come_within_a_tenth_of_the_best_way_to_spread_them(seed: int) -> None:
    random, nodes = Random(seed), tuple(NodeId(f"app-{i}") for i in range(8))
    needs = {HierarchyId(f"pool-{i}"): random.uniform(0.05, 0.35) for i in range(10)}
    farm = Farm(nodes, needs)
    for _ in range(3 * HOUR_MS // STEP_MS):
        farm.step()
    assert farm.busiest() <= 1.1 * best([*needs.values()], len(nodes)) + 1e-9
    assert all(len(page.runs) == 1 for page in farm.pages.values())


@pytest.mark.parametrize(("need", "least"), list(product((0.5, 1.0, 2.2), (1, 2))))
def test_noise_of_a_fifth_changes_a_pool_twice_a_day_at_most(need: float, least: int) -> None:
    farm = Farm(
        tuple(NodeId(f"app-{i}") for i in range(5)), {HierarchyId("shop"): need}, least=least, noise=0.2
    )
    for _ in range(2 * HOUR_MS // STEP_MS):  # it finds its size first
        farm.step()
    farm.changed = 0
    for _ in range(24 * HOUR_MS // STEP_MS):
        farm.step()
        assert len(farm.pages[HierarchyId("shop")].runs) >= least
    assert farm.changed <= 2
