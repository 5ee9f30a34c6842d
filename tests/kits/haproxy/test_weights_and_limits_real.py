"""Tests of dynamic weights and adaptive concurrency limits with a real HAProxy."""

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
from recovery_kits.haproxy.members import BackendStats
from tests.kits.haproxy.clients import free_address, http_get, pool_stats, run_until
from tests.machines.machine import wait_until

CLIENTS = 50


@contextmanager
def running_backend(name: str, at_once: int = 1_000, *, takes_ms: int) -> Iterator[str]:
    """Run a backend in a separate process and yield its address."""
    at = free_address()
    argv = (sys.executable, "-m", "tests.machines.member", name, at.host, str(at.port))
    with subprocess.Popen([*argv, str(at_once), str(takes_ms)]) as process:
        try:
            wait_until(lambda: _responds(at), 20, f"{name} answers")
            yield str(at)
        finally:
            process.kill()


def _responds(at: HostPort) -> bool:
    with suppress(OSError):
        return bool(http_get(at))
    return False


@asynccontextmanager
async def under_load(at: HostPort) -> AsyncIterator[None]:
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


def backend_stats(tools: Tools) -> tuple[BackendStats, ...]:
    """Return HAProxy's current statistics for each backend."""
    return pool_stats(tools).members


def test_slow_backend_receives_fewer_requests(tools: Tools, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights, "ADJUST_INTERVAL_S", 0.5)

    async def serve() -> None:
        with (
            running_backend("slow", takes_ms=400) as slow,
            running_backend("quick-1", takes_ms=0) as quick,
            running_backend("quick-2", takes_ms=0) as other,
        ):
            table = PoolTable(
                members=(slow, quick, other), balance="round-robin", weights="dynamic", check="tcp"
            )
            at = free_address()
            kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)
            await kit.restore()
            async with under_load(at):
                await run_until(kit.attend(), lambda: backend_stats(tools)[0].user_weight <= 25)
            # Fast backends may also lose weight on a busy host.
            shares = [each.user_weight for each in backend_stats(tools)]
            asking = [asyncio.to_thread(http_get, at) for _ in range(sum(shares))]
            answers = Counter(await asyncio.gather(*asking))
            assert answers["slow\n"] <= 25
            shown = kit.details()["members"][0]
            assert (shown["weight"], shown["weight_percent"]) == (1, backend_stats(tools)[0].user_weight)
            await kit.force_remove()

    asyncio.run(serve())


def test_concurrency_limit_rises_past_capacity_and_backs_off(
    tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "_ADJUST_INTERVAL_S", 0.5)
    capacity, found = 15, list[int]()

    def is_found() -> bool:
        found.append(backend_stats(tools)[0].at_once)
        return found[-1] < max(found) > capacity

    async def serve() -> None:
        with running_backend("app-01", capacity, takes_ms=100) as member:
            table = PoolTable(members=(member,), requests_at_once="auto", check="tcp")
            at = free_address()
            kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)
            await kit.restore()
            assert not is_found()
            async with under_load(at):
                await run_until(kit.attend(), is_found)
            await kit.force_remove()

    asyncio.run(serve())
    assert found[0] == limits.INITIAL_LIMIT
