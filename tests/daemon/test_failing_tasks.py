"""Tests that a failing background task or RPC handler is visible to the operator."""

import asyncio
from pathlib import Path

import pytest

from agent.comm.rpc import EMPTY, Method, PeerUnavailableError
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.runtime import supervisor
from agent.runtime.supervisor import STABLE_S, Supervisor, restartable
from tests.support.in_process_agent import PEER, make_agent, make_backend, running, write_config
from tests.support.in_process_pair import DEAD_AFTER, running_pair
from tests.support.services import FakeClock, make_conditions
from tests.support.virtual_time import VirtualTime
from tests.support.waiting import on_loop, until


async def fail(_request: None = None) -> None:
    raise RuntimeError("injected")


@pytest.mark.parametrize("returns", [False, True])
def test_task_is_failing_until_it_runs_stably_or_returns(
    returns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    conditions = make_conditions()
    virtual, watched, repaired = VirtualTime(), Supervisor(conditions), list[bool]()
    monkeypatch.setattr("agent.notify.conditions.boottime_ms", lambda: round(virtual.now_s * 1_000))
    monkeypatch.setattr(supervisor, "time", FakeClock(lambda: virtual.now_s))

    async def run() -> None:
        await asyncio.sleep(5)
        if not repaired:
            await fail()
        if not returns:
            await asyncio.Event().wait()

    async def story() -> None:
        async with asyncio.TaskGroup() as group:
            (task,) = watched.start(group, restartable("job", run))
            assert conditions.active() == []
            for _ in range(200):
                await asyncio.sleep(7)
                assert [found.text for found in conditions.active()] == [
                    message("task-failing", task="job", why="RuntimeError: injected")
                ]
            repaired.append(True)
            await asyncio.sleep(supervisor.BACKOFF_S[-1] + (6 if returns else STABLE_S + 1))
            assert conditions.active() == []
            task.cancel()

    with asyncio.Runner(loop_factory=virtual.loop) as runner:
        runner.run(story())


@on_loop
async def test_status_warns_of_failing_task(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent), asyncio.TaskGroup() as group:
        reports = make_backend(agent).reports
        (task,) = agent.supervisor.start(group, restartable("pools", fail))
        await until(lambda: agent.conditions.get(Kind.DUTY_BROKE, "pools"))
        task.cancel()
        (warning,) = (warning for warning in reports.status().warnings if '"pools"' in warning)
        assert "RuntimeError: injected" in warning
        agent.supervisor._failures.clear()  # The test expects this failure.


@on_loop
async def test_caller_of_failed_handler_is_referred_to_events(tmp_path: Path) -> None:
    method = Method("broken", EMPTY, EMPTY, 10.0)
    async with running_pair(tmp_path, write_config(tmp_path, dead_after=DEAD_AFTER).read_text()) as (a, b):
        b.agent.context.rpc.register(method, fail)
        with pytest.raises(PeerUnavailableError, match=r"hit an error.*kage events"):
            await a.agent.context.rpc.call(PEER, method, None)
        b.agent.supervisor._failures.clear()  # The test expects this failure.
