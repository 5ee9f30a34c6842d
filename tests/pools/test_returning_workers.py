"""Tests of pool instances that kept running while their worker's agent, or every voter, was down."""

import asyncio
from pathlib import Path

import pytest

from agent.api.reports.pools import Order
from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from tests.support.virtual_pools import SHOP, VOTERS, PoolSimulation

pytestmark = pytest.mark.slow


def test_returning_instance_keeps_running_until_replacement_is_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=1)

    async def story() -> None:
        await asyncio.sleep(20)
        first = NodeId(farm.actions[0].split()[1])
        farm.start_s = 120.0
        farm.kill(first)
        await asyncio.sleep(8)
        farm.start(first, keep_instance=True)
        await asyncio.sleep(100)
        assert farm.actions[2:] == [], "another one starts, which takes its time"
        await asyncio.sleep(30)
        assert farm.actions[2:] == [f"stop {first}"]

    farm.run(story)


def test_operator_stop_does_not_wait_for_replacement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=1)

    async def story() -> None:
        await asyncio.sleep(20)
        (first,) = (NodeId(each.split()[1]) for each in farm.actions)
        farm.start_s = 120.0
        order = Order(pool=SHOP, do="stop", node=first)
        assert (await farm.coordinators[NodeId("a")].execute(order)).accepted
        await asyncio.sleep(5)
        assert f"stop {first}" in farm.actions

    farm.run(story)


def test_instances_keep_running_after_all_voters_lose_pool_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        farm.cpu = 0.95
        await asyncio.sleep(100)
        assert farm.healthy_count() == 3
        for node in VOTERS:
            farm.kill(node)
            (tmp_path / node / "pools.json").unlink()
        await asyncio.sleep(5)
        for node in VOTERS:
            farm.start(node)
        await asyncio.sleep(30)
        assert [each.split()[0] for each in farm.actions] == ["start"] * 3, farm.actions

    farm.run(story)


def test_worker_has_no_cpu_or_memory_figures_while_it_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def reported(node: NodeId) -> tuple[bool, bool, bool]:
        """Return whether the worker is lost, and whether it has a CPU and a memory figure."""
        (pool,) = await farm.coordinators[NodeId("a")].show()
        (view,) = (instance for instance in pool.instances if instance.node == node)
        return view.state == "lost", view.cpu is not None, view.memory_free_mib is not None

    async def story() -> None:
        await asyncio.sleep(20)
        worker = NodeId(farm.actions[0].split()[1])
        assert await reported(worker) == (False, True, True)
        farm.kill(worker)
        await asyncio.sleep(20)
        assert await reported(worker) == (True, False, False)
        farm.start(worker)
        await asyncio.sleep(20)
        assert await reported(worker) == (False, True, True)

    farm.run(story)
