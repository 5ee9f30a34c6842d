"""Tests that a pending restart is deferred if it would disrupt a service that started after the apply."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.core.enums import PeerStanding
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.phrases import say
from agent.i18n import in_english
from agent.reconfig import rolling_restart
from agent.reconfig.active import read_kept
from agent.reconfig.impact import in_service
from tests.support.inside import ME, NAME, PEER, told
from tests.support.members import DEAD_AFTER, Member, both, member, text, until_b_stands_by
from tests.support.waiting import on_loop, until

__all__ = ["text"]


async def take_out(a: Member, b: Member) -> None:
    await a.agent.command(TakeOutOfService(hierarchy=NAME))
    await until(lambda: not in_service(a.agent.node) and not in_service(b.agent.node))


async def apply_while_it_is_down(a: Member, b: Member, text: str) -> str:
    await until_b_stands_by(a)
    await b.reloader.keep()
    await take_out(a, b)
    other = text.replace("hierarchy.app", "hierarchy.shop").replace(f'"{DEAD_AFTER}"', '"11s"')
    assert in_english(say("restart-for-config")) in (await a.applying.apply(other, dry_run=False)).text
    await until(lambda: b.reloader.renewal.next)
    return other


async def start_on_a(a: Member, b: Member) -> None:
    await a.agent.command(BringInService(hierarchy=NAME, node=ME))
    await until(lambda: in_service(b.agent.node) and len(told(a.agent, "in-service")) == 2)


@on_loop
async def test_standby_keeps_old_configuration_until_hierarchy_is_out_of_service(
    tmp_path: Path, text: str
) -> None:
    """A standby that no longer knew the hierarchy would not grant the owner a lease for it."""
    async with both(tmp_path, text) as (a, b):
        other = await apply_while_it_is_down(a, b, text)
        await start_on_a(a, b)
        b.reloader.renewal.finish()
        assert read_kept(b.agent.state_dir).text == text
        await take_out(a, b)
        b.reloader.renewal.finish()
        assert read_kept(b.agent.state_dir).text == other


@on_loop
async def test_standby_keeps_old_configuration_if_owner_agent_stopped_first(
    tmp_path: Path, text: str
) -> None:
    async with both(tmp_path, text) as (a, b):
        await apply_while_it_is_down(a, b, text)
        await start_on_a(a, b)
        a.agent.stop()
        await until(lambda: b.parts.standing_of(ME) is PeerStanding.LEFT)
        b.reloader.renewal.finish()
        assert read_kept(b.agent.state_dir).text == text


@on_loop
async def test_restarted_standby_defers_change_until_owner_is_confirmed_off(
    tmp_path: Path, text: str
) -> None:
    async with both(tmp_path, text) as (a, b):
        await apply_while_it_is_down(a, b, text)
        await start_on_a(a, b)
        a.agent.stop()
        await until(lambda: b.parts.standing_of(ME) is PeerStanding.LEFT)
        waiting = b.reloader.renewal.next
    b.file.write_text(text)
    async with member(tmp_path / "b", PEER, text) as b:
        b.reloader.renewal.begin(waiting)
        assert in_english(say("restart-way-out")) in (await b.applying.apply(waiting.text, dry_run=True)).text
        b.parts.machines[NAME].life.candidacy.vouched_off = (ME,)  # Equivalent to --owner-is-off.
        assert not b.reloader.renewal._check_harm(waiting)


@on_loop
async def test_remedy_for_blocked_restart_is_reported_after_earlier_wait_notice(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rolling_restart, "TELL_AFTER_S", 0.0)
    monkeypatch.setattr(rolling_restart, "REST_GRANTS", 1_000)
    async with both(tmp_path, text) as (a, b):
        other = await apply_while_it_is_down(a, b, text)
        waiting = asyncio.create_task(b.reloader.renewal.run())
        await until(lambda: told(b.agent, "config-refused"))
        await start_on_a(a, b)
        monkeypatch.setattr(rolling_restart, "REST_GRANTS", 0)
        await until(
            lambda: in_english(say("restart-way-out")) in told(b.agent, "config-refused")[-1].notice.text
        )
        waiting.cancel()
        assert in_english(say("restart-way-out")) in (await b.applying.apply(other, dry_run=True)).text
