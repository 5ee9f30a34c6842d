"""Tests that a failure of the pools task neither interrupts assigned work nor causes a stale assignment."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import pytest

from agent.core.ids import NodeId
from agent.plan.pools.model import Mode
from agent.pools.cpu_usage import CpuSampler
from agent.pools.messages import Assignment, HookResult, UpdateHook, WorkerReport
from agent.pools.worker import PoolWorker
from agent.runtime.result import Result
from tests.support.services import NoConsumption, make_config, make_context
from tests.support.virtual_pools import VOTERS, PoolSimulation
from tests.support.waiting import on_loop, until


class Worker:
    """A worker that is assigned a configuration and an update hook, both of which block until `release` is
    set.
    """

    def __init__(self, home: Path) -> None:
        self.started, self.ended, self.release = list[str](), list[str](), asyncio.Event()
        self.report_fails = self.work_fails = False
        config = make_config(guests={NodeId("a"): {}})
        heartbeat = replace(config.cluster.heartbeat, dead_after_ms=100)
        context = make_context(
            "w1",
            replace(config, cluster=replace(config.cluster, heartbeat=heartbeat)),
            state_dir=home,
            rpc=SimpleNamespace(register=lambda *_: None, call=self._call),
            cluster=SimpleNamespace(local_hierarchies=dict, conditions=list, node_maintenance=lambda _: None),
        )
        self.duty = PoolWorker(
            context,
            activate=self._work,
            run_program=self._work,
            usage_meter=NoConsumption(),
            cpu_sampler=CpuSampler(),
        )
        self.ran: dict[str, HookResult] = {}

    async def _call(self, _voter: NodeId, _method: object, report: WorkerReport, **_: object) -> Assignment:
        if self.report_fails:
            raise RuntimeError("injected")
        self.ran = dict(report.ran)
        hook = UpdateHook(pool="shop", roll=7, program="upgrade")
        return Assignment(ask="a", number=1, runs=[], errands=[hook], config="text", digest="new")

    async def _work(self, what: str, **_: object) -> Result:
        self.started.append(what)
        try:
            await self.release.wait()
        finally:
            self.ended.append(what)
        if self.work_fails:
            raise RuntimeError("injected")
        return Result.done()

    async def start(self) -> asyncio.Task[None]:
        task = asyncio.create_task(self.duty.run())
        await until(lambda: len(self.started) >= 2)
        return task


@on_loop
async def test_assigned_work_survives_restart_of_worker_task(tmp_path: Path) -> None:
    worker = Worker(tmp_path)
    task = await worker.start()
    worker.report_fails = True
    with pytest.raises(RuntimeError, match="injected"):
        await task
    assert worker.ended == []
    worker.report_fails = False
    task = await worker.start()
    worker.release.set()
    await until(lambda: worker.ran)
    task.cancel()
    assert worker.ran == {"shop": HookResult(roll=7, trouble="", output="")}
    assert worker.started.count("upgrade") == 1


@on_loop
async def test_cancelling_worker_task_ends_assigned_work(tmp_path: Path) -> None:
    worker = Worker(tmp_path)
    task = await worker.start()
    task.cancel()
    await asyncio.wait([task])
    assert sorted(worker.ended) == ["text", "upgrade"]


@on_loop
async def test_failure_of_assigned_work_is_raised_by_worker_task(tmp_path: Path) -> None:
    worker = Worker(tmp_path)
    task = await worker.start()
    worker.work_fails = True
    worker.release.set()
    with pytest.raises(RuntimeError, match="injected"):
        await task


def test_failed_coordinator_assigns_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    farm = PoolSimulation(tmp_path, Mode.AUTOMATIC, 0, monkeypatch)

    async def fail() -> NoReturn:
        raise RuntimeError("injected")

    async def story() -> None:
        await asyncio.sleep(30)
        coordinator, report = farm.coordinators[VOTERS[0]], Worker(tmp_path).duty._build_report()
        assert (await coordinator._handle_report(report)).runs is not None
        monkeypatch.setattr(coordinator, "_plan", fail)
        await asyncio.sleep(5)
        assert (await coordinator._handle_report(report)).runs is None

    farm.run(story)
