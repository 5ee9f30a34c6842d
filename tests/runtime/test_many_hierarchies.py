"""Tests of real agents with more hierarchies than they campaign for at once, in virtual time."""

import asyncio

import pytest

from agent.core.authority.arbiter_vote import ARBITER_SLOTS
from agent.core.effects import StartAction
from agent.core.enums import Action
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, HierarchyId, Instant, Tag
from agent.executor.actions import ActionRunner
from agent.runtime.pacing import Pacer
from recovery_kits.contract import Check
from tests.support.fake_kit import FakeKit, returning
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate


@pytest.mark.parametrize("nodes", ["ab", "abc"])
@pytest.mark.parametrize(
    "count", [pytest.param(30, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.soak)]
)
def test_boot_power_cut_and_shutdown_need_one_election_each(nodes: str, count: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml(nodes, hierarchies={f"h{number}": nodes for number in range(count)}))
        cluster["a"].power_off()
        await cluster.settle()
        assert len(cluster["b"].running) == count
        assert cluster["b"].agent.node.state.published.revision < 2 * count
        cluster["a"].boot()
        await cluster.settle()
        await asyncio.sleep(5)
        await cluster["b"].shut_down()
        await cluster.settle()
        assert not cluster.happened("fenced", "forced")
        assert sum("ownership-sought" in line for line in cluster.trace) == 3 * count

    simulate(scenario)


@pytest.mark.parametrize(("takes_s", "round_s"), [(0.01, 0.01), (60, 0.1)])
def test_paced_requests_start_in_rounds_even_if_they_hang(takes_s: float, round_s: float) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        pacer = Pacer(hold_s=0.1)

        async def request() -> int:
            async with pacer.slot():
                started_s = cluster.now_s
                await asyncio.sleep(takes_s)
            return round(started_s / round_s)

        requests = asyncio.gather(*(request() for _ in range(3 * ARBITER_SLOTS)))
        await asyncio.sleep(0.001)
        await pacer.wait_for_burst()
        assert round(cluster.now_s / round_s) == 3
        assert sorted(await requests) == [0] * ARBITER_SLOTS + [1] * ARBITER_SLOTS + [2] * ARBITER_SLOTS

    simulate(scenario)


def test_actions_wait_for_renewals_together_and_removes_never_wait() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        results, tags = list[ActionFinished](), [Tag(f"r{number}") for number in range(3)]
        async with asyncio.TaskGroup() as group:
            runner = ActionRunner(group, lambda: Instant(round(cluster.now_s * 1_000)), results.append)
            runner.wait_for_renewals = lambda: asyncio.sleep(0.5)
            runner.use({tag: FakeKit(returning(Check.failed("stopped"))) for tag in tags})
            for number, action in enumerate((Action.RESTORE, Action.CHECK, Action.REMOVE)):
                runner.start(StartAction(ActionId(number), HierarchyId("h"), tags[number], action, 9_000))
        assert {result.action: round(result.at, -2) for result in results} == {0: 500, 1: 500, 2: 0}

    simulate(scenario)
