"""Tests of when the agent drains a hierarchy's clients, and of the conditions that end a drain."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from agent.api.reports.evidence import Evidence
from agent.core.authority.contract import AuthorityStatus
from agent.core.enums import PeerStanding
from agent.core.ids import FOREVER, Tag
from agent.core.messages import BringInService, ClientPathReport, TakeOutOfService
from agent.core.policy.moves.reachability import yield_record
from agent.daemon.agent import Agent
from agent.executor.drains import _Drain
from agent.health.health import with_health
from recovery_kits.sdk.drains import DrainsClients
from tests.executor.test_health_checks import web_config
from tests.support.in_process_agent import ME, NAME, PEER, make_agent, make_backend, notices_of_kind, running
from tests.support.in_process_pair import running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

STOP, START = TakeOutOfService(hierarchy=NAME), BringInService(hierarchy=NAME, node=ME)


class FakeKit(DrainsClients):
    drain_timeout_s = pause_timeout_s = 600.0

    def __init__(self) -> None:
        self.calls, self.may_finish = list[str](), asyncio.Event()

    async def drain(self) -> None:
        self.calls.append("drain")
        await self.may_finish.wait()

    async def pause(self, duration_s: float) -> None:
        self.calls.append(f"pause {duration_s:g}")

    async def end_drain(self) -> None:
        self.calls.append("end")


@asynccontextmanager
async def draining(home: Path, kit: FakeKit) -> AsyncIterator[Agent]:
    """Yield an agent that has begun a planned stop."""
    agent = await make_agent(home)
    async with running(agent):
        agent._executor._drains.use({Tag("db"): kit})
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert (await agent.command(STOP)).accepted
        await until(lambda: kit.calls)
        yield agent


@on_loop
async def test_each_planned_stop_waits_for_the_drain(tmp_path: Path) -> None:
    async with draining(tmp_path, kit := FakeKit()) as agent:
        await asyncio.sleep(0.3)
        assert not notices_of_kind(agent, "out-of-service")
        kit.may_finish.set()
        await until(lambda: notices_of_kind(agent, "ownership-released"))
        assert (await agent.command(START)).accepted
        await until(lambda: len(notices_of_kind(agent, "in-service")) == 2 and "end" in kit.calls)
        assert (await agent.command(STOP)).accepted
        await until(lambda: kit.calls == ["drain", "pause 600", "end"] * 2)


@on_loop
async def test_stop_continues_after_drain_times_out(tmp_path: Path) -> None:
    (kit := FakeKit()).drain_timeout_s = 0.01
    async with draining(tmp_path, kit) as agent:
        await until(lambda: notices_of_kind(agent, "out-of-service") and "end" in kit.calls)


@on_loop
async def test_kits_pause_together_and_equally_long() -> None:
    idle, busy = FakeKit(), FakeKit()
    idle.pause_timeout_s = 7.0
    idle.may_finish.set()
    drain = _Drain({Tag("idle"): idle, Tag("busy"): busy}, lambda: None)
    task = asyncio.create_task(drain.run(600))
    await until(lambda: busy.calls)
    assert idle.calls == ["drain"]
    busy.may_finish.set()
    await drain.may_remove.wait()
    drain.end()
    await task
    assert idle.calls == busy.calls == ["drain", "pause 600", "end"]


def health(agent: Agent) -> str:
    return with_health(make_backend(agent).reports.status(), Evidence()).health.services[NAME]


@on_loop
async def test_cancelled_stop_ends_the_drain_without_a_pause(tmp_path: Path) -> None:
    async with draining(tmp_path, kit := FakeKit()) as agent:
        assert health(agent) == "degraded"
        assert (await agent.command(START)).accepted
        await until(lambda: len(notices_of_kind(agent, "in-service")) == 2 and "end" in kit.calls)
        assert kit.calls == ["drain", "end"]
        assert len(notices_of_kind(agent, "move-drain")) == 2


@on_loop
async def test_all_nodes_report_service_until_the_successor_is_lost(tmp_path: Path) -> None:
    async with running_pair(tmp_path, web_config(tmp_path)) as (a, b):
        drains, context = a.agent._executor._drains, a.agent.node.context
        drains.use({Tag("web"): (kit := FakeKit())})
        await until_b_stands_by(a)
        await until(lambda: NAME in drains._serving)
        assert (await a.agent.command(BringInService(hierarchy=NAME, node=PEER))).accepted
        await until(lambda: kit.calls and b.agent.node.context.peer_report(ME, NAME).draining)
        assert health(a.agent) == health(b.agent) == "degraded"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(context.state.peers[PEER], "standing", PeerStanding.LOST)
            drains.after_step(context)
        await until(lambda: kit.calls == ["drain", "end"])
        assert not context.machines[NAME].state.draining


@on_loop
async def test_drain_does_not_hide_a_failed_client_path(tmp_path: Path) -> None:
    agent, kit = await make_agent(tmp_path), FakeKit()
    async with running(agent):
        agent._executor._drains.use({Tag("db"): kit})
        await until(lambda: notices_of_kind(agent, "in-service"))
        path = ClientPathReport(tag=Tag("db"), host="127.0.0.1", port=80, owner=ME, result="failed")
        agent.node.state.client_paths = (path,)
        assert (await agent.command(STOP)).accepted
        await until(lambda: kit.calls)
        assert (health(agent), notices_of_kind(agent, "move-drain")) == ("down", [])


EMERGENCIES = {
    "lease expired": lambda context, _: (context.authority, "status", lambda *_: AuthorityStatus.EXPIRED),
    "authority lost": lambda _, hierarchy: (hierarchy, "harmless_by", FOREVER),
    "failover": lambda _, hierarchy: (hierarchy.leaving, "planned", False),
    "failed resource": lambda _, hierarchy: (hierarchy.resources["db"], "failed_why", "crashed"),
    "agent stops": lambda context, _: (context.state, "stopping", True),
    "unreachable backends": lambda context, _: (
        context.state,
        "failures",
        [yield_record(context, NAME, "", context.state.stepped_at)],
    ),
}


@pytest.mark.parametrize("emergency", EMERGENCIES.values(), ids=EMERGENCIES)
@on_loop
async def test_emergency_ends_the_drain_in_the_same_step(tmp_path: Path, emergency: Callable) -> None:
    async with draining(tmp_path, kit := FakeKit()) as agent:
        context = agent.node.context
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*emergency(context, context.machines[NAME].state))
            agent._executor._drains.after_step(context)
        await until(lambda: notices_of_kind(agent, "out-of-service") and "end" in kit.calls)
