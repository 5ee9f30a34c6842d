"""Tests that concurrent updates of a pool's drains reach HAProxy in order."""

import asyncio
from collections.abc import Sequence

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from tests.kits.haproxy.clients import free_address, pool_stats
from tests.kits.haproxy.conftest import FakeBackend
from tests.support.waiting import on_loop


@on_loop
async def test_delayed_drain_does_not_overwrite_later_command(
    members: tuple[FakeBackend, FakeBackend], tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_delayed, may_continue, execute_all = asyncio.Event(), asyncio.Event(), Proxy.execute_all

    async def delay_drain(proxy: Proxy, commands: Sequence[str]) -> str:
        if any(command.endswith("state drain") for command in commands):
            is_delayed.set()
            await may_continue.wait()
        return await execute_all(proxy, commands)

    backend = {"name": members[0].at}
    pool = Pool("shop", PoolTable(members=(members[0].at,)))
    kit = HaproxyKit(HaproxyParameters(listen=(free_address(),), pool=pool), tools)
    try:
        await kit.restore()
        monkeypatch.setattr(Proxy, "execute_all", delay_drain)
        drain = asyncio.create_task(kit.control("drain", backend))
        await is_delayed.wait()
        end_drain = asyncio.create_task(kit.control("end-drain", backend))
        await asyncio.wait([end_drain], timeout=0.5)  # Give the later command time to overtake.
        may_continue.set()
        await asyncio.gather(drain, end_drain)
        assert [member.state for member in pool_stats(tools).members] == ["up"]
    finally:
        await kit.force_remove()
