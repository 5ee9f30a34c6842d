"""Tests of dynamic weights and adaptive concurrency limits with a real HAProxy."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters, limits, weights
from recovery_kits.haproxy.members import SeenMember
from tests.kits.haproxy.asking import ask, free_place, seen, until
from tests.machines.machine import wait_until

CLIENTS = 50


@contextmanager
def answering(name: str, at_once: int = 1_000, *, takes_ms: int) -> Iterator[str]:
    """Run a backend in a separate process and yield its address."""
    at = free_place()
    argv = (sys.executable, "-m", "tests.machines.member", name, at.host, str(at.port))
    with subprocess.Popen([*argv, str(at_once), str(takes_ms)]) as process:
        try:
            wait_until(lambda: _answers(at), 20, f"{name} answers")
            yield str(at)
        finally:
            process.kill()


def _answers(at: HostPort) -> bool:
    with suppress(OSError):
        return bool(ask(at))
    return False


@asynccontextmanager
async def asked(at: HostPort) -> AsyncIterator[None]:
    """Generate continuous load from concurrent clients, and assert that every response has status 200."""
    ends = asyncio.Event()

    async def client() -> None:
        while not ends.is_set():
            reader, writer = await asyncio.open_connection(at.host, at.port)
            writer.write(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 200 ")
            writer.close()
            await writer.wait_closed()

    async with asyncio.TaskGroup() as clients:
        for _ in range(CLIENTS):
            clients.create_task(client())
        yield
        ends.set()


def members(tools: Tools) -> tuple[SeenMember, ...]:
    """Return HAProxy's current statistics for each backend."""
    return seen(tools).members


def test_slow_backend_receives_fewer_requests(tools: Tools, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights, "EVERY_S", 0.5)

    async def serve() -> None:
        with (
            answering("slow", takes_ms=400) as slow,
            answering("quick-1", takes_ms=0) as quick,
            answering("quick-2", takes_ms=0) as other,
        ):
            table = PoolTable(
                members=(slow, quick, other), balance="round-robin", weights="dynamic", check="tcp"
            )
            at = free_place()
            kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)
            await kit.restore()
            async with asked(at):
                await until(kit.attend(), lambda: members(tools)[0].user_weight <= 25)
            # Fast backends may also lose weight on a busy host.
            shares = [each.user_weight for each in members(tools)]
            asking = [asyncio.to_thread(ask, at) for _ in range(sum(shares))]
            answers = Counter(await asyncio.gather(*asking))
            assert answers["slow\n"] <= 25
            shown = kit.details()["members"][0]
            assert (shown["weight"], shown["weight_percent"]) == (1, members(tools)[0].user_weight)
            await kit.force_remove()

    asyncio.run(serve())


def test_concurrency_limit_rises_past_capacity_and_backs_off(
    tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "_EVERY_S", 0.5)
    capacity, found = 15, list[int]()

    def is_found() -> bool:
        found.append(members(tools)[0].at_once)
        return found[-1] < max(found) > capacity

    async def serve() -> None:
        with answering("app-01", capacity, takes_ms=100) as member:
            table = PoolTable(members=(member,), requests_at_once="auto", check="tcp")
            at = free_place()
            kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)
            await kit.restore()
            assert not is_found()
            async with asked(at):
                await until(kit.attend(), is_found)
            await kit.force_remove()

    asyncio.run(serve())
    assert found[0] == limits.FIRST
