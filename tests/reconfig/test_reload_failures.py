"""Unexpected failures during a reload never leave a running agent with a half-applied configuration."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import pytest

from agent.config.model import Config
from agent.core.effects import Kind
from agent.daemon.agent import Agent
from agent.daemon.main import build_reloader
from agent.notify.notifier import Notifier
from agent.reconfig import reload
from agent.reconfig.active import save_config
from agent.reconfig.rejected_file import FileRejection
from agent.reconfig.reload import Reloader
from agent.runtime.supervisor import FatalError
from tests.support.in_process_agent import NAME, make_agent, notices_of_kind, running
from tests.support.waiting import on_loop, until


def fail(*_arguments: object, **_keywords: object) -> NoReturn:
    raise ValueError("injected")


def replacing_db(agent: Agent) -> str:
    """Return a configuration for which the resource db must be stopped."""
    return agent.config.text.replace('id = "x"', 'id = "y"')


async def edit_and_reload(reloader: Reloader, text: str, source: Path) -> object:
    await asyncio.to_thread(source.write_text, text)
    return await reloader.reload()


ENTRIES: dict[str, Callable[[Reloader, str, Path], Awaitable[object]]] = {
    "apply": lambda reloader, text, _: reloader.apply_and_wait(text),
    "apply_and_wait": lambda reloader, text, _: reloader.apply_and_wait(text),
    "reload": edit_and_reload,
}


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize(
    "step", ["agent.reconfig.reload.save_config", "agent.daemon.agent.Agent.activate_config"]
)
@on_loop
async def test_failure_after_stopping_a_resource_ends_agent(
    entry: str, step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    process = asyncio.create_task(agent.run())
    await until(lambda: notices_of_kind(agent, "in-service"))
    monkeypatch.setattr(step, fail)
    with pytest.raises(FatalError) as raised:
        await ENTRIES[entry](build_reloader(agent), replacing_db(agent), agent.config.source)
    agent.supervisor.report("rpc configuration", raised.value)
    with pytest.raises(ExceptionGroup) as ended:
        await process
    assert ended.group_contains(FatalError, match="injected")
    assert not agent.node.state.said_goodbye
    assert not notices_of_kind(agent, "duty-broke")


@on_loop
async def test_failure_during_validation_leaves_agent_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    reloader = build_reloader(agent)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        monkeypatch.setattr(reloader.validator, "validate", fail)
        with pytest.raises(ValueError, match="injected"):
            await reloader.apply_and_wait(replacing_db(agent))
        assert agent.node.context.machines[NAME].all_active


@on_loop
async def test_notifier_failure_raises_alarm_and_core_gets_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    before = agent.config
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        monkeypatch.setattr(Notifier, "reconfigure", fail)
        assert (await build_reloader(agent).apply_and_wait(replacing_db(agent))).accepted
        assert agent.node.state.cluster == agent.config.cluster
        assert agent.config.digest != before.digest
        await until(lambda: agent.node.context.machines[NAME].all_active)
        (alarm,) = notices_of_kind(agent, "duty-broke")
        assert alarm.notice.phrase["task"] == "notify"
        agent.supervisor._failures.clear()  # The test expects this failure.


@on_loop
async def test_change_completes_when_its_caller_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, writing, release = await make_agent(tmp_path), threading.Event(), threading.Event()

    def keep_slowly(directory: Path, config: Config, accepted_time: float) -> None:
        writing.set()
        release.wait(30)
        save_config(directory, config, accepted_time)

    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        monkeypatch.setattr(reload, "save_config", keep_slowly)
        text = replacing_db(agent)
        caller = asyncio.create_task(build_reloader(agent).apply_and_wait(text))
        await until(writing.is_set)
        caller.cancel()
        with suppress(asyncio.CancelledError):
            await caller
        release.set()
        await until(lambda: agent.config.text == text and agent.node.context.machines[NAME].all_active)


@on_loop
async def test_second_begin_reloads_file_and_repeats_no_startup_notice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    reloader, text = build_reloader(agent), agent.config.text
    reloader.rejection = FileRejection("it is broken", 0.0, "")
    monkeypatch.setattr(reload, "all_exposed_secrets", lambda _levels: ["/etc/secret"])
    agent.config.source.write_text("[")
    async with running(agent):
        await reloader.start()
        refusals = notices_of_kind(agent, "config-refused")
        assert refusals
        await reloader.start()
        assert notices_of_kind(agent, "config-refused") == refusals
        assert [logged.notice.phrase["id"] for logged in notices_of_kind(agent, "unguarded")].count(
            "secret-exposed"
        ) == 1
        agent.config.source.write_text(f"{text}# edited\n")
        await reloader.start()
        assert agent.config.text.endswith("# edited\n")
        assert agent.conditions.get(Kind.UNGUARDED, "fencing secrets")
        monkeypatch.setattr(reload, "all_exposed_secrets", lambda _levels: [])
        await reloader.retry_after_disk_error()
        assert not agent.conditions.get(Kind.UNGUARDED, "fencing secrets")
