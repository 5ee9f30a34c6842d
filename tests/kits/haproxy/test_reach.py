"""Tests of reporting the backends that a load balancer's node can reach, based on HAProxy's health checks."""

import asyncio
from collections.abc import Mapping

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import Tools, Unanswered
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy import clients
from tests.kits.haproxy.clients import free_address
from tests.kits.haproxy.conftest import FakeBackend


def test_reach_reports_healthy_backends_on_owner_and_standby(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    pool = Pool("shop", PoolTable(members=tuple(each.at for each in members)))
    kit = HaproxyKit(HaproxyParameters(listen=(free_address(),), pool=pool), tools)
    first, second = (each.at for each in members)
    seen = list[Mapping[str, bool] | None]()

    async def until(wanted: Mapping[str, bool]) -> None:
        async with asyncio.timeout(20):
            while not seen or seen[-1] != wanted:
                await asyncio.sleep(0.1)
                try:
                    seen.append(await kit.reach())
                except Unanswered:
                    seen.append(None)

    async def serve() -> None:
        with pytest.raises(Unanswered, match="cannot query HAProxy"):
            await kit.reach()
        await kit.restore()
        await until({first: True, second: True})
        assert {first: False, second: False} not in seen, "what isn't checked yet is no number"
        await kit.remove()
        members[0].shutdown()
        members[0].server_close()
        await until({first: False, second: True})
        await kit.control("drain", {"name": first, "now": "yes"})
        await until({second: True})
        await kit.force_remove()

    asyncio.run(serve())


def test_drain_applies_to_backend_that_is_down(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    pool = Pool("shop", PoolTable(members=tuple(each.at for each in members)))
    kit = HaproxyKit(HaproxyParameters(listen=(free_address(),), pool=pool), tools)
    members[0].shutdown()
    members[0].server_close()

    def state() -> str:
        return clients.pool_stats(tools).members[0].state

    async def serve() -> None:
        await kit.restore()
        await clients.run_until(kit.attend(), lambda: state() == "down")
        await kit.control("drain", {"name": members[0].at, "now": "yes"})
        assert state() == "drained", "HAProxy itself knows it"
        await kit.force_remove()

    asyncio.run(serve())
