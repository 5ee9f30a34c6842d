"""Tests of how and how quickly pools replace, add and restart instances, in virtual time."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from agent.api.reports.pools import Order
from agent.config.schema.health import HealthSetup
from agent.config.toml.time_window import parse_hours
from agent.core.effects import Kind, Severity
from agent.core.enums import Phase
from agent.core.ids import NodeId
from agent.plan.pools.health import Policy, PolicyMode
from agent.plan.pools.model import Mode
from tests.support.messages import english
from tests.support.virtual_pools import DEAD_S, SHOP, START_S, WORKERS, PoolSimulation

AGE_POLICY = Policy(name="old", of=(SHOP,), older_than_ms=60_000, mode=PolicyMode.AUTOMATIC)


@pytest.mark.parametrize("dead_s", [DEAD_S, 10.0])
@pytest.mark.parametrize("seed", range(8))
def test_replacement_starts_within_two_seconds_of_worker_loss(
    seed: int, dead_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, seed, monkeypatch, dead_s=dead_s)

    async def story() -> None:
        await asyncio.sleep(dead_s * (10 + farm.random.random()))
        farm.kill(NodeId(farm.actions[0].split()[1]))
        killed_s = farm.now_s()
        await asyncio.sleep(5 * dead_s)
        assert len(farm.actions) == 3
        assert farm.action_times_s[-1] - killed_s <= dead_s + 2

    farm.run(story)


@pytest.mark.parametrize("seed", range(3))
def test_pool_keeps_minimum_size_while_workers_are_available(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, seed, monkeypatch)

    async def story() -> None:
        off = farm.random.sample(WORKERS, 2)
        await asyncio.sleep(20)
        for _ in range(20):  # In each round, one of the two dead workers returns and a worker dies.
            for node in off:
                if node not in farm.silent:
                    farm.kill(node)
            await asyncio.sleep(DEAD_S + 2 + START_S)
            assert farm.healthy_count() >= 2
            farm.start(off.pop(0))
            await asyncio.sleep(farm.random.uniform(2, 10))
            off.append(farm.random.choice([each for each in WORKERS if each not in off]))

    farm.run(story)


@pytest.mark.parametrize("mode", Mode)
def test_sustained_load_adds_instance_according_to_mode(
    mode: Mode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)

    async def story() -> None:
        await asyncio.sleep(20)
        said = await farm.coordinators[NodeId("a")].execute(Order(pool=SHOP, do="mode", mode=mode.value))
        assert said.accepted, said.text
        farm.cpu = 0.95
        await asyncio.sleep(70)
        open_ones = [*farm.coordinators[NodeId("a")].pending_tasks()]
        assert len(open_ones) == (mode is Mode.SUPERVISED)
        assert len(farm.actions) == (3 if mode is Mode.AUTOMATIC else 2)
        for each in open_ones:
            assert english("pool-for-busy") in each.task.question
            await each.decide(True)
        await asyncio.sleep(10)
        assert len(farm.actions) == (2 if mode is Mode.MANUAL else 3)

    farm.run(story)


def test_next_scale_out_waits_twenty_times_start_duration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=1, max_size=3)
    farm.start_s, farm.cpu = 15.0, 0.95

    async def story() -> None:
        await asyncio.sleep(600)
        first, second, third = farm.action_times_s
        assert second - first < 100
        assert 280 <= third - second <= 330

    farm.run(story)


def test_instances_of_same_age_restart_one_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(
        tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=3, health_policies=(HealthSetup(AGE_POLICY, ()),)
    )

    async def story() -> None:
        await asyncio.sleep(50)
        nodes = [each.split()[1] for each in farm.actions]
        await asyncio.sleep(150)
        turns = [each for each in farm.actions[3:] if each.split()[1] in nodes]
        order = [each.split()[1] for each in turns[::2]]
        assert sorted(order) == sorted(nodes)
        assert turns == [f"{what} {node}" for node in order for what in ("stop", "start")]

    farm.run(story)


def test_health_restart_is_deferred_until_excluded_hours_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begins_s, ends_s = (datetime(2026, 3, 2, *at, tzinfo=UTC).timestamp() for at in ((18, 57), (19, 0)))
    policies = (HealthSetup(AGE_POLICY, (parse_hours("08:00-19:00"),)),)
    farm = PoolSimulation(
        tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=1, health_policies=policies, start_time_s=begins_s
    )

    async def story() -> None:
        await asyncio.sleep(ends_s - begins_s)
        assert len(farm.actions) == 1
        await asyncio.sleep(10)
        assert len(farm.actions) > 1

    farm.run(story)


def test_health_restart_is_suspended_in_manual_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(
        tmp_path, Mode.AUTOMATIC, 1, monkeypatch, health_policies=(HealthSetup(AGE_POLICY, ()),)
    )

    async def story() -> None:
        await asyncio.sleep(20)
        order = Order(pool=SHOP, do="mode", mode="manual", for_s=600)
        assert (await farm.coordinators[NodeId("a")].execute(order)).accepted
        await asyncio.sleep(500)
        assert len(farm.actions) == 2
        await asyncio.sleep(150)
        assert len(farm.actions) > 2

    farm.run(story)


@pytest.mark.parametrize("mode", [PolicyMode.AUTOMATIC, PolicyMode.SUPERVISED])
def test_halted_rolling_change_blocks_health_restarts_with_notice(
    mode: PolicyMode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    policies = (HealthSetup(replace(AGE_POLICY, mode=mode), ()),)
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, health_policies=policies)

    async def story() -> None:
        planner = farm.coordinators[NodeId("a")]
        await asyncio.sleep(20)
        free = [each for each in WORKERS if farm.instances[each].phase is not Phase.RUNNING]
        for order in (
            *(Order(pool=SHOP, do="stop", node=each) for each in free),
            Order(pool=SHOP, do="roll"),
        ):
            assert (await planner.execute(order)).accepted
        await asyncio.sleep(300)
        assert farm.notices_showing("halted")
        assert len(farm.notices_showing("roll-is-halted", pool="shop")) == 2, "once for each instance"
        assert (len(farm.actions), [*planner.pending_tasks()]) == (2, [])
        for order in (Order(pool=SHOP, do="start", node=free[0]), Order(pool=SHOP, do="end-roll")):
            assert (await planner.execute(order)).accepted
        await asyncio.sleep(20)
        assert farm.notices_showing("restarted" if mode is PolicyMode.AUTOMATIC else "unwell-question")

    farm.run(story)


def test_pool_replaces_instance_with_dead_after_of_300_ms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, dead_s=0.3)

    async def story() -> None:
        await asyncio.sleep(20)
        assert farm.healthy_count() == 2
        farm.kill(NodeId(farm.actions[0].split()[1]))
        await asyncio.sleep(1.5 + START_S)
        assert farm.healthy_count() == 2

    farm.run(story)


def test_denied_proposal_does_not_block_replacement_of_lost_instance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch)
    planner = NodeId("a")

    async def answer(words: str, *, accept: bool) -> None:
        (task,) = farm.coordinators[planner].pending_tasks()
        assert words in task.task.question
        assert (await task.decide(accept)).accepted

    async def story() -> None:
        await asyncio.sleep(20)
        await farm.coordinators[planner].execute(Order(pool=SHOP, do="mode", mode="supervised"))
        farm.cpu = 0.95
        await asyncio.sleep(70)
        await answer("under high load for a minute", accept=False)
        await asyncio.sleep(5)
        assert not [*farm.coordinators[planner].pending_tasks()]
        first, second = (NodeId(each.split()[1]) for each in farm.actions)
        farm.kill(first)
        await asyncio.sleep(5)
        await answer(f"replaces its instance on {first}", accept=False)
        farm.kill(second)
        await asyncio.sleep(5)
        await answer(f"replaces its instance on {second}", accept=True)
        await farm.coordinators[planner].execute(Order(pool=SHOP, do="mode", mode="automatic"))
        await asyncio.sleep(5)
        assert farm.healthy_count() == 2

    farm.run(story)


def test_instance_restarts_on_previously_failed_worker_as_last_resort(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 1, monkeypatch, min_size=1)

    async def story() -> None:
        await asyncio.sleep(20)
        first = NodeId(farm.actions[0].split()[1])
        farm.instances[first].failure = "shop-app: killed"
        await asyncio.sleep(10)
        assert farm.healthy_count() == 1
        for each in WORKERS:
            if each != first:
                farm.kill(each)
        await asyncio.sleep(DEAD_S + 2 + START_S)
        assert farm.healthy_count() == 1
        assert farm.instances[first].phase is Phase.RUNNING

    farm.run(story)


def test_operator_can_replace_lost_instance_in_manual_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(tmp_path, Mode.MANUAL, 1, monkeypatch, min_size=1, max_size=1)

    async def story() -> None:
        await asyncio.sleep(20)
        planner = farm.coordinators[NodeId("a")]
        assert (await planner.execute(Order(pool=SHOP, do="start", node="w1"))).accepted
        await asyncio.sleep(10)
        farm.kill(NodeId("w1"))
        await asyncio.sleep(10)
        said = await planner.execute(Order(pool=SHOP, do="start", node="w2", user="alice"))
        assert said.text == english("pool-starts-instead", pool="shop", node="w2", lost="w1")
        asked = english("asked-by", what="pool start", user="alice")
        assert (Kind.COMMAND, Severity.INFO, english("about", what=asked, why=said.text)) in farm.notices
        await asyncio.sleep(10)
        assert farm.healthy_count() == 1

    farm.run(story)


def test_health_restart_waits_for_spare_worker_and_then_needs_no_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    farm = PoolSimulation(
        tmp_path, Mode.AUTOMATIC, 1, monkeypatch, health_policies=(HealthSetup(AGE_POLICY, ()),)
    )

    async def story() -> None:
        await asyncio.sleep(20)
        spares = [node for node in WORKERS if farm.instances[node].phase is not Phase.RUNNING]
        for node in spares:
            farm.kill(node)
        await asyncio.sleep(120)
        assert len(farm.actions) == 2
        farm.start(spares[0])
        await asyncio.sleep(60)
        assert len(farm.actions) > 2
        assert len(farm.notices_showing("restart-needs-spare")) == 2, "once for each instance"

    farm.run(story)
