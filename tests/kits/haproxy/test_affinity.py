"""Tests of session affinity across a load balancer failover, with a real HAProxy."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Literal

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.clients import FULL_RUN, admin_command, free_address, http_get, run_until
from tests.kits.haproxy.conftest import FakeBackend

pytestmark = pytest.mark.exhaustive

CLIENTS, VISITS = (1_000, 50) if FULL_RUN else (100, 2)


@pytest.mark.parametrize("affinity", ["active", "active-conditional", "passive", "client"])
def test_session_affinity_survives_balancer_failover(
    members: tuple[FakeBackend, FakeBackend],
    tools: Tools,
    affinity: Literal["active", "active-conditional", "passive", "client"],
) -> None:
    table = PoolTable(members=tuple(each.at for each in members), balance="round-robin", affinity=affinity)
    places, clients = [free_address(), free_address()], [dict[str, str]() for _ in range(CLIENTS)]
    nodes, folder, peer_port = ("lb-01", "lb-02"), tools.site.runtime_dir, free_address().port
    site = replace(tools.site, nodes={node: (f"127.0.7.{at}",) for at, node in enumerate(nodes, 2)})
    own = replace(tools, secrets=lambda _purpose: (b"k" * 32,))
    balancers = [
        HaproxyKit(
            HaproxyParameters(listen=(at,), pool=Pool("shop", table), peer_port=peer_port),
            replace(own, site=replace(site, runtime_dir=folder / node), node=node),
        )
        for at, node in zip(places, nodes, strict=True)
    ]

    def ask_all(at: HostPort, path: str = "/") -> list[str]:
        """Send one request per client, each from its own source address."""
        first = IPv4Address("127.8.0.1")
        return [http_get(at, path, cookies, str(first + host)) for host, cookies in enumerate(clients)]

    def knows_all() -> bool:
        told = admin_command(folder / "lb-02" / "haproxy" / "res" / "orders", "show table shop")
        return f"used:{len(clients)}" in told

    async def follow() -> None:
        for each in balancers:
            await each.restore()
        homes = await asyncio.to_thread(ask_all, places[0], "/login")
        assert {*homes} == {"app-01", "app-02"}
        if table.is_remembered:
            await run_until(asyncio.sleep(20), knows_all)
        await balancers[0].force_remove()
        assert await asyncio.to_thread(ask_all, places[1]) == homes
        del clients[200:]
        for _ in range(VISITS - 1):
            assert await asyncio.to_thread(ask_all, places[1]) == homes[:200]
        stranger = dict[str, str]()
        await asyncio.to_thread(http_get, places[1], "/", stranger)
        assert bool(stranger) is (affinity == "active")

    async def end_all() -> None:
        for each in balancers:
            await each.force_remove()

    try:
        asyncio.run(follow())
    finally:
        asyncio.run(end_all())
