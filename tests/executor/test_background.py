"""Tests of the kits' background tasks: `attend` in service, `stand_by` out of service, `withdraw` once
deleted.

A background task must not overlap a restore or a remove of its resource.
"""

import asyncio
from pathlib import Path

import pytest

from agent.core.messages import BringInService, TakeOutOfService
from agent.core.text.phrases import message
from agent.daemon.main import build_reloader
from agent.executor.starts.preflight import preflight_problems
from recovery_kits.generic import GenericKit
from tests.executor.test_controls import send_control
from tests.reconfig.config_edits import WEB
from tests.support.in_process_agent import (
    ME,
    NAME,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.ports import free_port
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

STOP = TakeOutOfService(hierarchy=NAME)
START = BringInService(hierarchy=NAME, node=ME)


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the generic kit's actions and background tasks in order. Each task takes 20 ms to stop."""
    seen = list[str]()

    async def for_ever(name: str) -> None:
        seen.append(name)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.02)
            seen.append(f"{name} ended")

    remove, restore = GenericKit.remove, GenericKit.restore

    async def removed(kit: GenericKit) -> None:
        seen.append("remove")
        await remove(kit)
        seen.append("removed")

    async def restored(kit: GenericKit) -> None:
        seen.append("restore")
        await restore(kit)
        seen.append("restored")

    monkeypatch.setattr(GenericKit, "attend", lambda _: for_ever("attend"))
    monkeypatch.setattr(GenericKit, "stand_by", lambda _: for_ever("stand by"))
    monkeypatch.setattr(GenericKit, "withdraw", lambda kit: for_ever(f"withdraw {kit.tools.tag}"))
    monkeypatch.setattr(GenericKit, "remove", removed)
    monkeypatch.setattr(GenericKit, "restore", restored)
    return seen


@on_loop
async def test_background_task_never_overlaps_restore_or_remove(tmp_path: Path, seen: list[str]) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service") and seen)
        assert (await agent.command(STOP)).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service") and seen[-1] == "stand by")
        assert (await agent.command(START)).accepted
        await until(lambda: seen[-1] == "attend" and len(seen) > 5)
    moved = ["attend", "attend ended", "remove", "removed", "stand by"]
    assert seen == [*moved, "stand by ended", "restore", "restored", "attend", "attend ended"]


@pytest.mark.parametrize("stopped", [False, True])
@on_loop
async def test_deleted_resource_is_withdrawn_until_configured_again(
    tmp_path: Path, seen: list[str], stopped: bool
) -> None:
    agent = await make_agent(tmp_path, read_config(write_config(tmp_path, more=WEB)))
    reloader, port = build_reloader(agent), agent.config.paths[0].port
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        if stopped:
            assert (await agent.command(STOP)).accepted
            await until(lambda: seen.count("stand by") == 2)
        write_config(tmp_path, port=port)
        assert (await reloader.reload()).accepted
        await until(lambda: "withdraw web" in seen)
        assert seen.count("removed") == seen.count("remove") == 1 + stopped
        write_config(tmp_path, port=port, more=WEB)
        assert (await reloader.reload()).accepted
        await until(lambda: "withdraw web ended" in seen)
        assert seen.count("withdraw web") == 1
        assert "withdraw db" not in seen


@on_loop
async def test_old_kit_is_withdrawn_when_resource_changes_kit(tmp_path: Path, seen: list[str]) -> None:
    agent = await make_agent(tmp_path, read_config(write_config(tmp_path, more=WEB)))
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert (await agent.command(STOP)).accepted
        await until(lambda: seen.count("stand by") == 2)
        other = f'[hierarchy.app.resource.web]\nkit = "lb-health"\nport = {free_port()}\n'
        write_config(tmp_path, port=agent.config.paths[0].port, more=other)
        result = await build_reloader(agent).reload()
        assert result.accepted, result.text
        await until(lambda: "withdraw web" in seen)


@on_loop
async def test_checks_run_concurrently_with_background_task(tmp_path: Path, seen: list[str]) -> None:
    agent = await make_agent(tmp_path, read_config(write_config(tmp_path, more='check_interval = "100ms"\n')))
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service") and seen)
        checks = 0

        async def counted(kit: GenericKit) -> object:
            nonlocal checks
            checks += 1
            return await check(kit)

        check, GenericKit.quick_check = GenericKit.quick_check, counted  # type: ignore[method-assign, assignment]
        try:
            await until(lambda: checks >= 2)
        finally:
            GenericKit.quick_check = check  # type: ignore[method-assign]
        assert seen == ["attend"]


@on_loop
async def test_failing_background_task_is_reported_once_and_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries = list[float]()

    async def breaks(_kit: GenericKit) -> None:
        tries.append(asyncio.get_running_loop().time())
        raise RuntimeError("the disk is on fire")

    monkeypatch.setattr(GenericKit, "attend", breaks)
    monkeypatch.setattr("agent.executor.background.RETRY_BACKOFF_S", (0.01, 0.02))
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: len(tries) >= 4)
        notices = [
            each.notice for each in agent.notices.newest(100) if each.notice.kind.value == "duty-broke"
        ]
    assert [each.phrase for each in notices] == [
        message("kit-task-failed", tag="db", task="attend", why="RuntimeError", output="the disk is on fire")
    ]


@on_loop
async def test_kit_without_background_methods_starts_no_task(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        names = [each.get_name() for each in asyncio.all_tasks()]
    assert not [name for name in names if name.startswith(("attend ", "stand-by "))]


@on_loop
async def test_hung_background_task_delays_only_one_action(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, released = asyncio.Event(), asyncio.Event()

    async def hangs(_kit: GenericKit) -> None:
        started.set()
        try:
            await released.wait()
        finally:
            await released.wait()

    monkeypatch.setattr(GenericKit, "attend", hangs)
    monkeypatch.setattr("agent.executor.background.CANCEL_TIMEOUT_S", 0.01)
    agent = await make_agent(tmp_path)
    async with running(agent):
        try:
            await until(lambda: started.is_set() and notices_of_kind(agent, "in-service"))
            await agent.command(STOP)
            await until(lambda: notices_of_kind(agent, "out-of-service"))
            monkeypatch.setattr("agent.executor.background.CANCEL_TIMEOUT_S", 3_600)
            assert (await agent.command(START)).accepted
            await until(lambda: len(notices_of_kind(agent, "in-service")) == 2)
        finally:
            released.set()


@on_loop
async def test_kit_that_calls_exit_does_not_end_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def exits(*_arguments: object) -> None:
        raise SystemExit(3)

    for method in ("attend", "reach", "control", "validate", "touches_here"):
        monkeypatch.setattr(GenericKit, method, exits)
    monkeypatch.setattr("agent.executor.reachability.POLL_INTERVAL_S", 0.001)
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "duty-broke"))
        assert "SystemExit" in (await send_control(agent, "pause")).text
        assert await preflight_problems(agent.config.cluster, agent.kits, agent.kits, ()) == []


@pytest.mark.parametrize("replicated", [False, True])
@on_loop
async def test_only_replicated_resource_is_attended_after_failed_stop(
    tmp_path: Path, seen: list[str], monkeypatch: pytest.MonkeyPatch, replicated: bool
) -> None:
    async def refuse(kit: GenericKit) -> None:
        raise kit.error("remove", "the device is in use")

    agent = await make_agent(tmp_path)
    monkeypatch.setattr(GenericKit, "replicated", replicated)
    monkeypatch.setattr(GenericKit, "remove", refuse)
    monkeypatch.setattr(GenericKit, "force_remove", refuse)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service") and seen)
        assert (await agent.command(STOP)).accepted
        await until(lambda: notices_of_kind(agent, "nowhere-to-go"))
        await asyncio.sleep(0.05)
        assert seen.count("attend") == 1 + replicated
