"""Tests that a wrong or outdated configuration on one node stops no instance, and of the rollout to
workers.
"""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from tests.support.virtual_pools import WORKERS, PoolSimulation

A = NodeId("a")


def outdated_config(farm: PoolSimulation, what: str) -> dict[str, Any]:
    """Return the fields of an outdated configuration that lacks the pool or the nodes that run its
    instances.
    """
    (spec,) = farm.pools
    if what == "the pool":
        return {"pools": (), "digest": "old", "text": "old"}
    running = {each.split()[1] for each in farm.actions}
    nodes = tuple(each for each in spec.nodes if each not in running)
    return {
        "pools": (replace(spec, hierarchy=replace(spec.hierarchy, nodes=nodes)),),
        "digest": "old",
        "text": "old",
    }


@pytest.mark.parametrize("what", ["the pool", "its nodes"])
def test_configuration_edited_only_on_planner_stops_no_instance(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        before = farm.configs[A]
        farm.configs[A] = replace(before, **outdated_config(farm, what))
        await asyncio.sleep(60)
        assert len(farm.actions) == 2, farm.actions
        farm.configs[A] = before
        farm.kill(NodeId(farm.actions[0].split()[1]))
        await asyncio.sleep(20)
        assert len(farm.actions) == 3, "it is planned again"

    farm.run(story)


@pytest.mark.parametrize("what", ["the pool", "its nodes"])
def test_planner_returning_with_older_configuration_stops_no_instance(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        farm.kill(A)
        await asyncio.sleep(30)
        assert len(farm.actions) == 2
        farm.config_overrides[A] = outdated_config(farm, what)
        farm.start(A)
        await asyncio.sleep(60)
        assert len(farm.actions) == 2, farm.actions
        assert farm.activations == []

    farm.run(story)


@pytest.mark.parametrize("seed", range(3))
def test_rollout_halts_after_configuration_breaks_first_instance(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, seed, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        farm.broken_digest = "bad"
        farm.apply("bad")
        await asyncio.sleep(300)
        assert len(farm.activations) == 1
        assert farm.healthy_count() == 2, "another one took its place"
        farm.apply("good")
        await asyncio.sleep(60)
        assert sorted(farm.activations[1:]) == [(each, "good") for each in WORKERS]

    farm.run(story)


def test_rollout_in_undersized_pool_waits_for_free_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=3)

    async def story() -> None:
        await asyncio.sleep(20)
        (free,) = {*WORKERS} - {each.split()[1] for each in farm.actions}
        lost = next(each for each in WORKERS if each != free)
        farm.kill(free)
        farm.kill(lost)
        await asyncio.sleep(20)
        assert farm.healthy_count() == 2
        farm.apply("new")
        await asyncio.sleep(20)
        assert farm.activations == [], "one more would be down"
        farm.start(free)
        await asyncio.sleep(60)
        assert farm.healthy_count() == 3
        assert sorted(farm.activations) == [(each, "new") for each in WORKERS if each != lost]

    farm.run(story)
