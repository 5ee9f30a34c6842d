"""Tests that a real HAProxy reveals an untrusted proxy in front of it."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.core.ids import Tag
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.clients import http_request, run_until, serving
from tests.kits.haproxy.conftest import FakeBackend

PROXY = "127.9.0.1"


@pytest.mark.parametrize(
    ("proxied", "is_trusted", "expected"), [(0, False, ""), (3, False, ""), (4, False, PROXY), (20, True, "")]
)
def test_proxy_is_reported_if_many_requests_lose_their_header(
    members: tuple[FakeBackend, ...], tools: Tools, *, proxied: int, is_trusted: bool, expected: str
) -> None:
    tools = replace(tools, tag=Tag("shop"))  # A frontend may have the name of its pool.
    pool, trusted = Pool("shop", PoolTable(members=(members[0].at,))), (IPv4Network(PROXY),) * is_trusted
    with serving(tools, pool, trusted_proxies=trusted) as at:
        kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool, trusted_proxies=trusted), tools)
        for _ in range(proxied):
            http_request(at, headers={"X-Forwarded-For": "192.0.2.1"}, source=PROXY)
        for _ in range(20 - proxied):
            http_request(at)
        asyncio.run(run_until(kit.attend(), lambda: kit.details()["untrusted_proxy"] is not None))
    assert kit.details()["untrusted_proxy"] == expected
