"""Tests the agent's runtime: serial event processing, periodic steps of the core, and failure handling."""

import asyncio
import gc
import sys
from pathlib import Path

import pytest

from agent.core.effects import Answer, DurableState, Effect, FenceMyself
from agent.core.events import CommandGiven, Event, Tick
from agent.core.ids import RequestId, Tag
from agent.core.messages import BringInService, Recover, TakeOutOfService
from agent.core.node import Node
from agent.executor.factory import KitCreationError
from agent.fencing import self_fence
from agent.storage import journal
from agent.storage.state import StoreError
from agent.system.clock import boottime_ms
from recovery_kits.generic import GenericKit
from tests.support.in_process_agent import (
    ME,
    NAME,
    PEER,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

STOP = TakeOutOfService(hierarchy=NAME)
START = BringInService(hierarchy=NAME, node=ME)


@on_loop
async def test_agent_adopts_running_resources_and_responds_to_commands(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert notices_of_kind(agent, "adopted")
        assert (await agent.command(STOP)).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service"))
        refused = await agent.command(BringInService(hierarchy=NAME, node=PEER))
        assert not refused.accepted
        assert not agent._pending_commands
    again = await make_agent(tmp_path, agent.config)
    async with running(again):
        assert again.node.context.authority.register(NAME).held, "what an operator asked survives a restart"


@on_loop
async def test_idle_agent_keeps_stepping_core(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, steps = await make_agent(tmp_path), list[Event]()
    step = Node.step

    def record(node: Node, event: Event) -> list[Effect]:
        steps.append(event)
        return step(node, event)

    monkeypatch.setattr(Node, "step", record)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        steps.clear()
        await until(lambda: len(steps) > 20 and agent.is_responsive)
    assert any(isinstance(event, Tick) for event in steps)


@on_loop
async def test_agent_reports_unhealthy_when_core_is_not_stepped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        await until(lambda: agent.is_responsive)
        monkeypatch.setattr(agent._driver, "_tick", lambda: None)
        agent.feed(Tick(boottime_ms()))  # No further tick follows this one.
        await until(lambda: not agent.is_responsive)


@on_loop
async def test_exception_in_core_step_stops_agent_without_further_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, steps = await make_agent(tmp_path), list[Event]()
    step = Node.step

    def break_on_a_command(node: Node, event: Event) -> list[Effect]:
        steps.append(event)
        assert not isinstance(event, CommandGiven), "our own mistake"
        return step(node, event)

    monkeypatch.setattr(Node, "step", break_on_a_command)
    task = asyncio.create_task(agent.run())
    await until(agent.running.is_set)
    asking = asyncio.create_task(agent.command(STOP))
    with pytest.raises(ExceptionGroup) as ended:
        await task
    assert ended.group_contains(AssertionError, match="our own mistake")
    assert isinstance(steps[-1], CommandGiven)
    asking.cancel()
    await asyncio.wait([asking])
    await until(lambda: not [each for each in asyncio.all_tasks() if each.get_name().startswith("kit of")])


@on_loop
async def test_port_in_use_fails_startup_with_address_in_error(tmp_path: Path) -> None:
    first = await make_agent(tmp_path)
    async with running(first):
        second = await make_agent(tmp_path / "second", first.config)
        with pytest.raises(ExceptionGroup) as ended:
            await second.run()
        assert ended.group_contains(OSError, match=r"Address already in use: '127.92.1.1 port \d+'")
        assert not second.running.is_set()


@on_loop
async def test_store_failure_raises_alarm_and_blocks_takeover_until_recovery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, saved = await make_agent(tmp_path), list[DurableState]()
    save = agent._store.save

    async def fail(durable: DurableState, boot_id: str) -> None:
        raise StoreError("state.db: database or disk is full")

    async def work(durable: DurableState, boot_id: str) -> None:
        await save(durable, boot_id)
        saved.append(durable)

    monkeypatch.setattr(agent._store, "save", fail)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "store-failed"))
        assert not notices_of_kind(agent, "in-service"), "nothing is taken over that can't be recorded"
        monkeypatch.setattr(agent._store, "save", work)
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert notices_of_kind(agent, "store-mended")
        assert saved[-1].registers[0].owner == ME


@on_loop
async def test_self_fencing_node_sends_no_goodbye(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reset also stops the agent. A goodbye would tell the peers that the node had stopped cleanly."""
    agent, goodbyes = await make_agent(tmp_path), list[str]()

    async def goodbye() -> None:
        goodbyes.append("said")

    monkeypatch.setattr(agent.comm, "goodbye", goodbye)
    # Prevent a second self-fence attempt, even if the shutdown is slow.
    monkeypatch.setattr(self_fence, "_METHOD_WAIT_S", {"command": 600.0})
    async with running(agent):
        agent._perform(FenceMyself("db can't be removed"))
        agent._perform(FenceMyself("nor can web"))
        await until(lambda: (tmp_path / "fenced").exists() and (tmp_path / "fenced").read_text())
    assert not goodbyes
    assert (tmp_path / "fenced").read_text() == "fenced\n", "once a round, not once for each reason"
    again = await make_agent(tmp_path, agent.config)
    monkeypatch.setattr(again.comm, "goodbye", goodbye)
    async with running(again):
        pass
    assert goodbyes == ["said"]


@on_loop
async def test_failed_kit_construction_keeps_previous_kits_and_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await make_agent(tmp_path)

    def refuse(*_: object) -> None:
        raise ZeroDivisionError("oops")

    async with running(agent):
        before, digest = agent._kits.kits, agent.config.digest
        other = read_config(write_config(tmp_path, more='info = "changed"\n'))
        with monkeypatch.context() as patched:
            patched.setattr(GenericKit, "__init__", refuse)
            with pytest.raises(
                KitCreationError, match="db: cannot initialize the generic kit: ZeroDivisionError: oops"
            ):
                agent.activate_config(other)
            with pytest.raises(KitCreationError):
                await make_agent(tmp_path / "other", other)
        assert agent._kits.kits is before
        assert agent.config.digest == digest == agent.comm.config_digest
        agent.activate_config(other)
        assert agent.config.digest == other.digest == agent.comm.config_digest


@on_loop
async def test_replaced_secret_stays_masked_after_configuration_change(tmp_path: Path) -> None:
    old, new = (read_config(write_config(tmp_path, more=f'info = "{age}-Pass1"\n')) for age in ("old", "new"))
    agent = await make_agent(tmp_path, old)
    async with running(agent):
        agent.activate_config(new)
        agent.log_line("db", "tried old-Pass1 and new-Pass1")
        assert agent.activity.output(Tag("db"))[-1].text == "tried (hidden) and (hidden)"


@on_loop
async def test_response_to_unknown_or_cancelled_command_is_ignored(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        asking = asyncio.create_task(agent.command(STOP))
        asking.cancel()
        await asyncio.wait([asking])
        assert not agent._pending_commands
        agent._perform(Answer(RequestId("nobody's"), accepted=True, text=""))


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


@on_loop
async def test_long_run_leaks_no_memory_tasks_or_file_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "FLUSH_INTERVAL_S", 0.01)
    agent = await make_agent(tmp_path)

    async def some(count: int) -> None:
        for _ in range(count):
            await agent.command(Recover(hierarchy=NAME, tag=Tag("db")))
            agent.feed(Tick(boottime_ms()))
        await agent.notices.flush()
        await until(lambda: not agent._journal._lines)
        gc.collect()

    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        await some(6_000)  # Fill the bounded buffers first.
        blocks, tasks, files = (
            sys.getallocatedblocks(),
            len(asyncio.all_tasks()),
            open_files(),
        )
        await some(3_000)
        assert sys.getallocatedblocks() - blocks < 3_000
        await until(lambda: len(asyncio.all_tasks()) <= tasks + 2)  # Checks come and go.
        assert open_files() <= files + 6
        assert not agent._pending_commands
        assert not agent._driver._queue
