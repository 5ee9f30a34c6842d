"""Tests with randomly killed, partitioned or frozen voters: instances keep running, and an approval applies
once.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.core.ids import NodeId
from agent.pools.model import Mode
from tests.support.virtual_pools import VOTERS, Farm


async def trouble(farm: Farm) -> None:
    """Kill, partition or freeze one or two random voters for up to 12 s each, then wait for a random time."""
    for node in farm.random.sample(VOTERS, farm.random.choice((1, 1, 2))):
        if node not in farm.silent:
            asyncio.create_task(_away(farm, node))  # noqa: RUF006 (the task finishes long before the test)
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
def test_voter_faults_never_start_or_stop_instances(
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
def test_approval_applies_once_despite_voter_faults(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = Farm(tmp_path, Mode.SUPERVISED, seed, monkeypatch)

    async def accept_all() -> None:
        """Approve every pending proposal on every voter twice concurrently, as two operators might."""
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
