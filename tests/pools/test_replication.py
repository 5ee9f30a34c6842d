"""Tests of the responses and notices for a change of pool state that the voters cannot confirm or persist."""

import asyncio
from pathlib import Path

import pytest

from agent.api.reports.pools import Order
from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from agent.pools.messages import AGREE
from agent.storage import document_file
from tests.support.messages import english, shows
from tests.support.virtual_pools import SHOP, PoolSimulation

pytestmark = pytest.mark.slow

A, B, C = (NodeId(each) for each in "abc")


def test_response_names_node_that_cannot_persist_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)
    full = {"b"}

    def write(path: Path, data: bytes) -> None:
        if path.parent.name in full:
            raise OSError(28, "No space left on device")
        path.write_bytes(data)

    async def story() -> None:
        await asyncio.sleep(20)
        monkeypatch.setattr(document_file, "replace_file", write)
        said = await farm.coordinators[A].execute(Order(pool=SHOP, do="stop"))
        assert said.accepted
        assert shows(said.text, "pools-unsaved", nodes="b")
        full.clear()
        await asyncio.sleep(10)
        assert (tmp_path / "b" / "pools.json").read_bytes() == (tmp_path / "a" / "pools.json").read_bytes()
        assert "disk" not in (await farm.coordinators[A].execute(Order(pool=SHOP, do="stop"))).text

    farm.run(story)


def test_change_without_majority_is_reported_as_unconfirmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        for node in (B, C):
            farm.handlers[node].pop(AGREE.topic)
        said = await farm.coordinators[A].execute(Order(pool=SHOP, do="stop"))
        assert not said.accepted
        assert said.text == english("pools-unconfirmed")

    farm.run(story)


def test_halted_rolling_change_is_reported_once_after_replication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        first = NodeId(min(farm.actions).split()[1])  # The rolling change starts with this node.
        farm.start_s = 60.0
        assert (await farm.coordinators[A].execute(Order(pool=SHOP, do="roll"))).accepted
        await asyncio.sleep(80)
        assert farm.actions[-1] == f"start {first}", "after one more elsewhere"
        silent = {node: farm.handlers[node].pop(AGREE.topic) for node in (B, C)}
        farm.instances[first].failure = "shop-app: exit 1"
        await asyncio.sleep(20)
        assert farm.notices_showing("halted") == [], "nobody has agreed"
        for node, teller in silent.items():
            farm.handlers[node][AGREE.topic] = teller
        await asyncio.sleep(20)
        assert len(farm.notices_showing("halted")) == 1
        why = english("instance-failed", node=first, why="shop-app: exit 1")
        assert farm.notices_showing("instance-moves", stop=first, why=why)

    farm.run(story)
