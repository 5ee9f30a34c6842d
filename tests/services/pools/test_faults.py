"""Whoever plans is killed, cut off or frozen at any moment: instances go on, and an answer counts once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.core.ids import NodeId
from agent.pools.model import Mode
from tests.support.virtual_pools import VOTERS, Farm


async def trouble(farm: Farm) -> None:
    """One or two of the nodes that vote are killed, cut off or frozen for a while, and come back."""
    for node in farm.random.sample(VOTERS, farm.random.choice((1, 1, 2))):
        if node not in farm.silent:
            asyncio.create_task(_away(farm, node))  # noqa: RUF006 (it ends long before the farm does)
        await asyncio.sleep(farm.random.uniform(0, 2))
    await asyncio.sleep(farm.random.uniform(0, 15))


async def _away(farm: Farm, node: NodeId) -> None:
    how = farm.random.choice(("killed", "cut off", "frozen"))
    if how == "frozen":
        await farm.freeze(node, farm.random.uniform(0, 12))
    elif how == "killed":
        farm.kill(node)
        await asyncio.sleep(farm.random.uniform(0, 12))
        farm.start(node)
    else:
        farm.silent[node] = farm.now_s()
        await asyncio.sleep(farm.random.uniform(0, 12))
        del farm.silent[node]


@pytest.mark.parametrize("seed", range(4))
def test_no_instance_is_touched_whatever_becomes_of_those_who_plan(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = Farm(tmp_path, Mode.AUTOMATIC, seed, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(30)
        assert len(farm.touched) == 2
        for _ in range(15):
            await trouble(farm)
        await asyncio.sleep(60)
        assert len(farm.touched) == 2, farm.touched

    farm.run(story)


@pytest.mark.parametrize("seed", range(4))
def test_an_answer_counts_once_whoever_takes_it_and_is_lost_then(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = Farm(tmp_path, Mode.SUPERVISED, seed, monkeypatch)

    async def accept_all() -> None:
        """Two operators, each of whom sees what is open anywhere."""
        for planner in [*farm.planners.values()]:
            for each in [*planner.open()]:
                await asyncio.gather(each.take(True), each.take(True))

    async def story() -> None:
        for _ in range(10):
            await trouble(farm)
            await accept_all()
        await asyncio.sleep(30)
        await accept_all()
        await asyncio.sleep(30)
        assert [each.split()[0] for each in farm.touched] == ["start", "start"], farm.touched

    farm.run(story)
