"""Tests that an operator's control request to a kit gets exactly one response, however the kit behaves."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from agent.core.effects import Answer
from agent.core.ids import Tag
from agent.core.messages import AskKit
from agent.daemon.agent import Agent
from recovery_kits.generic import GenericKit
from tests.support.in_process_agent import ME, NAME, make_agent, running
from tests.support.waiting import on_loop, until


async def send_control(agent: Agent, verb: str, **arguments: str) -> Answer:
    pairs = tuple(arguments.items())
    return await agent.command(AskKit(hierarchy=NAME, tag=Tag("db"), node=ME, verb=verb, arguments=pairs))


async def control(kit: GenericKit, verb: str, arguments: Mapping[str, str]) -> str:
    match verb:
        case "pause":
            return f"{arguments['node']} is paused"
        case "break":
            raise RuntimeError("the disk is on fire")
        case "hang":
            await asyncio.Event().wait()
    raise kit.error(verb, "it is paused already; resume it first")


@pytest.fixture(autouse=True)
def controllable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GenericKit, "control", control)
    monkeypatch.setattr(GenericKit, "details", lambda _: {"role": "source", "percent": 12.5})


@on_loop
async def test_control_returns_kit_result_rejection_or_defect_as_text(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    async with running(agent):
        done = await send_control(agent, "pause", node="b")
        assert (done.accepted, done.text) == (True, "b is paused")
        refused = await send_control(agent, "resume")
        assert (refused.accepted, refused.text) == (False, "it is paused already; resume it first")
        broken = await send_control(agent, "break")
        assert (broken.accepted, broken.text) == (
            False,
            "the kit has a defect: RuntimeError: the disk is on fire",
        )
        assert json.loads((await send_control(agent, "details")).text) == {"role": "source", "percent": 12.5}


@on_loop
async def test_hung_control_times_out_without_blocking_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.executor.controls.CONTROL_TIMEOUT_S", 0.3)
    agent = await make_agent(tmp_path)
    async with running(agent):
        hanging = asyncio.create_task(send_control(agent, "hang"))
        assert (await send_control(agent, "pause", node="b")).accepted
        assert "timed out after 0.3 s" in (await hanging).text


@on_loop
async def test_controls_beyond_concurrency_limit_are_rejected_as_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_go = asyncio.Event()

    async def wait(*_: object) -> str:
        await let_go.wait()
        return "done"

    monkeypatch.setattr(GenericKit, "control", wait)
    monkeypatch.setattr("agent.executor.controls.CONTROL_TIMEOUT_S", 20.0)
    monkeypatch.setattr("agent.executor.controls.MAX_CONCURRENT_REQUESTS", 2)
    agent = await make_agent(tmp_path)
    async with running(agent):
        waiting = [asyncio.create_task(send_control(agent, "resync")) for _ in range(2)]
        await until(lambda: agent.node is not None and len(agent.node.state.asked_kits) == 2)
        crowded = await send_control(agent, "pause", node="b")
        assert (crowded.accepted, crowded.text) == (
            False,
            "the node is handling too many kit requests. Try again later.",
        )
        let_go.set()
        assert [each.text for each in await asyncio.gather(*waiting)] == ["done", "done"]
        assert (await send_control(agent, "pause", node="b")).accepted
