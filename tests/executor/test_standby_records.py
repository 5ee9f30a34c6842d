"""Tests that a starting agent withdraws resources that were on standby in its previous run and are now
deleted.
"""

import asyncio
from pathlib import Path

import pytest

from agent.core.messages import TakeOutOfService
from agent.daemon.agent import Agent
from recovery_kits.generic import GenericKit
from tests.reconfig.config_edits import WEB
from tests.support.in_process_agent import (
    NAME,
    make_agent,
    notices_of_kind,
    read_config,
    running,
    write_config,
)
from tests.support.waiting import on_loop, until


class Withdrawals:
    """Records the calls of `withdraw`, which return only while `may_finish` is set."""

    def __init__(self) -> None:
        self.tags = list[str]()
        self.may_finish = True

    async def withdraw(self, kit: GenericKit) -> None:
        self.tags.append(kit.tools.tag)
        if not self.may_finish:
            await asyncio.Event().wait()


@pytest.fixture
def withdrawals(monkeypatch: pytest.MonkeyPatch) -> Withdrawals:
    calls = Withdrawals()
    monkeypatch.setattr(GenericKit, "withdraw", lambda kit: calls.withdraw(kit))  # noqa: PLW0108 (binds the kit)
    return calls


async def agent_with(home: Path, more: str) -> Agent:
    return await make_agent(home, read_config(write_config(home, more=more)))


def recorded(home: Path) -> list[str]:
    return sorted(path.name.partition("@")[0] for path in (home / "run/standby").glob("*.json"))


async def leave_web_standing_by(home: Path) -> None:
    agent = await agent_with(home, WEB)
    async with running(agent):
        await until(lambda: notices_of_kind(agent, "in-service"))
        assert recorded(home) == []
        assert (await agent.command(TakeOutOfService(hierarchy=NAME))).accepted
        await until(lambda: notices_of_kind(agent, "out-of-service"))
    assert recorded(home) == ["db", "web"]


@on_loop
async def test_interrupted_withdrawal_is_repeated_by_the_next_run(
    tmp_path: Path, withdrawals: Withdrawals
) -> None:
    await leave_web_standing_by(tmp_path)
    withdrawals.may_finish = False
    async with running(await agent_with(tmp_path, "")):
        await until(lambda: withdrawals.tags)
    withdrawals.may_finish = True
    async with running(await agent_with(tmp_path, "")):
        await until(lambda: "web" not in recorded(tmp_path))
    assert withdrawals.tags == ["web", "web"]


@pytest.mark.parametrize("content", [b"\xff", b'{"tag": "web", "kind": "generic", "config": "["}'])
@on_loop
async def test_damaged_record_is_logged_and_deleted(
    tmp_path: Path, withdrawals: Withdrawals, caplog: pytest.LogCaptureFixture, content: bytes
) -> None:
    await leave_web_standing_by(tmp_path)
    (tmp_path / "run/standby/web@generic.json").write_bytes(content)
    async with running(await agent_with(tmp_path, "")):
        assert "web" not in recorded(tmp_path)
    assert "Cannot clean up the removed resource web@generic" in caplog.text
    assert withdrawals.tags == []
