"""Tests with randomly killed, partitioned or frozen voters: instances keep running, and an approval applies
once.
"""

import asyncio
from pathlib import Path

import pytest

from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from tests.support.virtual_pools import VOTERS, PoolSimulation


async def inject_voter_faults(farm: PoolSimulation) -> None:
    """Kill, partition or freeze one or two random voters for up to 12 s each, then wait for a random time."""
    for node in farm.random.sample(VOTERS, farm.random.choice((1, 1, 2))):
        if node not in farm.silent:
            asyncio.create_task(_fail_temporarily(farm, node))  # noqa: RUF006 (the task finishes long before the test)
        await asyncio.sleep(farm.random.uniform(0, 2))
    await asyncio.sleep(farm.random.uniform(0, 15))


async def _fail_temporarily(farm: PoolSimulation, node: NodeId) -> None:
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
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, seed, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(30)
        assert len(farm.actions) == 2
        for _ in range(15):
            await inject_voter_faults(farm)
        await asyncio.sleep(60)
        assert len(farm.actions) == 2, farm.actions

    farm.run(story)


@pytest.mark.parametrize("seed", range(4))
def test_approval_applies_once_despite_voter_faults(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.SUPERVISED, seed, monkeypatch)

    async def accept_all() -> None:
        """Approve every pending proposal on every voter twice concurrently, as two operators might."""
        for planner in [*farm.coordinators.values()]:
            for each in [*planner.pending_tasks()]:
                await asyncio.gather(each.decide(True), each.decide(True))

    async def story() -> None:
        for _ in range(10):
            await inject_voter_faults(farm)
            await accept_all()
        await asyncio.sleep(30)
        await accept_all()
        await asyncio.sleep(30)
        assert [each.split()[0] for each in farm.actions] == ["start", "start"], farm.actions

    farm.run(story)
