"""Tests of the notices and approval requests about pools, with real coordinators and workers in virtual
time.
"""

import asyncio
from pathlib import Path

import pytest

from agent.api.reports.pools import Order
from agent.core.effects import Kind, Severity
from agent.core.enums import Phase
from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from tests.support.messages import english, shows
from tests.support.virtual_pools import SHOP, WORKERS, PoolSimulation

pytestmark = pytest.mark.slow

LOSSES = (Kind.WORKER_LOST, Kind.WORKER_BACK)


def test_worker_loss_and_return_are_reported_once_after_planner_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    def told() -> list[tuple[Kind, str]]:
        return [(kind, text) for kind, _, text in farm.notices if kind in LOSSES]

    async def story() -> None:
        await asyncio.sleep(20)
        gone = NodeId(farm.actions[0].split()[1])
        farm.kill(gone)
        farm.kill(NodeId("a"))
        await asyncio.sleep(20)
        assert told() == [], "a machine that restarts alarms nobody"
        await asyncio.sleep(100)
        assert told() == [(Kind.WORKER_LOST, english("worker-lost", node=gone))], (
            "as b knows, who never heard it"
        )
        farm.start(gone)
        await asyncio.sleep(10)
        second = next(each for each in WORKERS if farm.instances[each].phase is Phase.RUNNING)
        farm.kill(second)
        await asyncio.sleep(60)
        lost = Kind.WORKER_LOST, english("worker-lost-with", node=second, pools="shop")
        assert told()[1:] == [
            (Kind.WORKER_BACK, english("about", what=gone, why=english("worker-back"))),
            lost,
        ]

    farm.run(story)


@pytest.mark.parametrize("away_s", [0, 60])
def test_worker_return_is_reported_when_other_node_reported_loss(
    away_s: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        farm.kill(WORKERS[0])
        await asyncio.sleep(60)
        farm.kill(NodeId("a"))
        await asyncio.sleep(away_s)
        farm.start(WORKERS[0])
        await asyncio.sleep(20)
        farm.start(NodeId("a"))
        await asyncio.sleep(60)
        assert tuple(kind for kind, _, _ in farm.notices if kind in LOSSES) == LOSSES

    farm.run(story)


def test_non_planner_does_not_show_instances_as_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def states() -> list[str]:
        (pool,) = await farm.coordinators[NodeId("b")].show()
        return sorted(each.state for each in pool.instances)

    async def story() -> None:
        await asyncio.sleep(20)
        assert await states() == ["down", "down", "up", "up"], "as a says, who plans"
        farm.kill(NodeId("a"))
        assert "lost" not in await states(), "some workers haven't told b"
        farm.kill(WORKERS[0])
        await asyncio.sleep(20)
        assert "lost" in await states()
        assert "unknown" not in await states()

    farm.run(story)


def test_rollout_blocked_by_dead_worker_emits_notice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=4)
    w1, *others = WORKERS

    async def story() -> None:
        await asyncio.sleep(30)
        farm.kill(w1)
        await asyncio.sleep(10)
        farm.apply("another")
        await asyncio.sleep(60)
        assert farm.activations == []
        (text,) = farm.notices_showing("workers-wait")
        until = english("up-or-removed", pool="shop", node=w1)
        assert text == english("workers-wait", digest="another", nodes=", ".join(others), until=until)
        farm.start(w1)
        await asyncio.sleep(60)
        assert {node for node, _ in farm.activations} == set(WORKERS)

    farm.run(story)


@pytest.mark.parametrize("mode", Mode)
def test_alarm_is_raised_when_lost_instance_is_not_replaced(
    mode: Mode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=4)

    async def story() -> None:
        await asyncio.sleep(60)
        assert (
            await farm.coordinators[NodeId("a")].execute(Order(pool=SHOP, do="mode", mode=mode.value))
        ).accepted
        farm.notices.clear()
        farm.kill(WORKERS[0])
        await asyncio.sleep(300)
        (told,) = (each for each in farm.notices if each[0] is Kind.POOL_SHORT)
        why = english("pool-is-manual" if mode is Mode.MANUAL else "no-worker-free")
        assert told == (
            Kind.POOL_SHORT,
            Severity.ALARM,
            english("pool-has", pool="shop", count=3, least=4, why=why),
        )

    farm.run(story)


def test_proposal_notice_explains_how_to_respond(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(tmp_path, Mode.SUPERVISED, 1, monkeypatch, min_size=1)
    farm.noise = 0.3  # The least loaded worker changes constantly.

    async def story() -> None:
        await asyncio.sleep(60)
        (asked,) = farm.coordinators[NodeId("a")].pending_tasks()
        ((_, _, text),) = farm.notices
        number = asked.task.number
        assert text == english("how-to-answer", question=asked.task.question, number=number)
        assert (await asked.decide(True)).accepted

    farm.run(story)


def test_unanswered_proposal_expires_and_is_repeated_after_same_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.SUPERVISED, 1, monkeypatch, min_size=1)

    async def story() -> None:
        is_open = list[bool]()
        for pause_s in (60, 900, 600, 300):  # A proposal expires after 15 minutes.
            await asyncio.sleep(pause_s)
            is_open.append(bool([*farm.coordinators[NodeId("a")].pending_tasks()]))
        assert is_open == [True, False, False, True]
        assert farm.actions == []

    farm.run(story)


def test_proposal_is_withdrawn_when_its_reason_disappears(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        planner = farm.coordinators[NodeId("a")]
        assert (await planner.execute(Order(pool=SHOP, do="mode", mode="supervised"))).accepted
        farm.cpu = 0.95
        await asyncio.sleep(70)
        (asked,) = planner.pending_tasks()
        farm.cpu = 0.7
        await asyncio.sleep(10)
        assert [*planner.pending_tasks()] == []
        assert not (await asked.decide(True)).accepted, "who read it before is too late"
        assert len(farm.actions) == 2

    farm.run(story)


def test_notices_are_translated_while_responses_and_state_stay_english(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=4)
    farm.language = "ja"

    async def story() -> None:
        planner = farm.coordinators[NodeId("a")]
        await asyncio.sleep(60)
        done = await planner.execute(Order(pool=SHOP, do="roll", user="aoi"))
        assert shows(done.text, "roll-begun", pool="shop")
        await asyncio.sleep(10)
        farm.kill(WORKERS[0])
        await asyncio.sleep(60)
        (pool,) = await planner.show()
        assert pool.rolling.startswith("halted: ")
        assert shows(pool.rolling, "halt-no-room", least=4)
        assert farm.notices_containing(f"{WORKERS[0]} で起動します")
        assert farm.notices_containing("の順に行います")
        assert len(farm.notices_containing("4 個の稼働が必要ですが、ほかに空いているノードがありません")) == 1
        assert farm.notices_containing(
            f"{WORKERS[0]} から応答がありません。そこでは shop のインスタンスが動いていました"
        )
        assert farm.notices_containing("最低 4 個必要ですが、現在は 3 個です")

    farm.run(story)
