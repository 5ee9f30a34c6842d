"""Tests that a pending restart is deferred if it would disrupt a service that started after the apply."""

import asyncio
from pathlib import Path

import pytest

from agent.core.enums import PeerStanding
from agent.core.locations import in_service
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.text.phrases import message
from agent.i18n import in_english
from agent.reconfig import rolling_restart
from agent.reconfig.active import read_saved_config
from tests.support.in_process_agent import ME, NAME, PEER, notices_of_kind
from tests.support.in_process_pair import (
    DEAD_AFTER,
    InProcessNode,
    running_node,
    running_pair,
    text,
    until_b_stands_by,
)
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

__all__ = ["text"]


async def take_out_of_service(a: InProcessNode, b: InProcessNode) -> None:
    await a.agent.command(TakeOutOfService(hierarchy=NAME))
    await until(lambda: not in_service(a.agent.node) and not in_service(b.agent.node))


async def apply_rename_while_out_of_service(a: InProcessNode, b: InProcessNode, text: str) -> str:
    await until_b_stands_by(a)
    await b.reloader.save_active()
    await take_out_of_service(a, b)
    other = text.replace("hierarchy.app", "hierarchy.shop").replace(f'"{DEAD_AFTER}"', '"11s"')
    assert in_english(message("restart-for-config")) in (await a.coordinator.apply(other, dry_run=False)).text
    await until(lambda: b.reloader.rolling_restart.pending_config)
    return other


async def start_on_a(a: InProcessNode, b: InProcessNode) -> None:
    await a.agent.command(BringInService(hierarchy=NAME, node=ME))
    await until(lambda: in_service(b.agent.node) and len(notices_of_kind(a.agent, "in-service")) == 2)


@on_loop
async def test_standby_keeps_old_configuration_until_hierarchy_is_out_of_service(
    tmp_path: Path, text: str
) -> None:
    """A standby that no longer knew the hierarchy would not grant the owner a lease for it."""
    async with running_pair(tmp_path, text) as (a, b):
        other = await apply_rename_while_out_of_service(a, b, text)
        await start_on_a(a, b)
        b.reloader.rolling_restart.finish()
        assert read_saved_config(b.agent.state_dir).text == text
        await take_out_of_service(a, b)
        b.reloader.rolling_restart.finish()
        assert read_saved_config(b.agent.state_dir).text == other


@on_loop
async def test_standby_keeps_old_configuration_if_owner_agent_stopped_first(
    tmp_path: Path, text: str
) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await apply_rename_while_out_of_service(a, b, text)
        await start_on_a(a, b)
        a.agent.stop()
        await until(lambda: b.node_context.peer_status(ME) is PeerStanding.LEFT)
        b.reloader.rolling_restart.finish()
        assert read_saved_config(b.agent.state_dir).text == text


@on_loop
async def test_restarted_standby_defers_change_until_owner_is_confirmed_off(
    tmp_path: Path, text: str
) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await apply_rename_while_out_of_service(a, b, text)
        await start_on_a(a, b)
        a.agent.stop()
        await until(lambda: b.node_context.peer_status(ME) is PeerStanding.LEFT)
        waiting = b.reloader.rolling_restart.pending_config
    b.file.write_text(text)
    async with running_node(tmp_path / "b", PEER, text) as b:
        b.reloader.rolling_restart.schedule(waiting)
        assert (
            in_english(message("restart-way-out"))
            in (await b.coordinator.apply(waiting.text, dry_run=True)).text
        )
        b.node_context.machines[NAME].state.candidacy.vouched_off = (ME,)  # Equivalent to --owner-is-off.
        assert not b.reloader.rolling_restart._check_disruption(waiting)


@on_loop
async def test_remedy_for_blocked_restart_is_reported_after_earlier_wait_notice(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rolling_restart, "WARN_AFTER_S", 0.0)
    monkeypatch.setattr(rolling_restart, "SETTLE_FACTOR", 1_000)
    async with running_pair(tmp_path, text) as (a, b):
        other = await apply_rename_while_out_of_service(a, b, text)
        waiting = asyncio.create_task(b.reloader.rolling_restart.run())
        await until(lambda: notices_of_kind(b.agent, "config-refused"))
        await start_on_a(a, b)
        monkeypatch.setattr(rolling_restart, "SETTLE_FACTOR", 0)
        await until(
            lambda: (
                in_english(message("restart-way-out"))
                in notices_of_kind(b.agent, "config-refused")[-1].notice.text
            )
        )
        waiting.cancel()
        assert in_english(message("restart-way-out")) in (await b.coordinator.apply(other, dry_run=True)).text
