"""Tests of the drain before a planned move, with a real HAProxy in a network namespace of its own."""

import asyncio
import ctypes
import http.client
import select
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule, RuleTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters, move_drain
from recovery_kits.linux.sockets import send_queues
from tests.kits.haproxy.clients import http_get, http_request
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.support.capabilities import NAMESPACES, ROOT, program, require
from tests.support.waiting import on_loop, until

AT = HostPort("127.0.7.1", 80)
CLONE_NEWNET = 0x4000_0000


@pytest.fixture
def backend(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeBackend]:
    """Move the test into a new network namespace, and yield a backend there that delays its responses."""
    require(ROOT, NAMESPACES, program("nft"))
    monkeypatch.setattr(move_drain, "RESPONSE_TIMEOUT_S", 30.0)
    monkeypatch.setattr(move_drain, "MARGIN_S", 0.5)
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        assert libc.unshare(CLONE_NEWNET) == 0
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            with running(FakeBackend("app")) as server:
                server.may_respond.clear()
                yield server
                server.may_respond.set()
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@asynccontextmanager
async def balancer(tools: Tools, backend: FakeBackend, **settings: Any) -> AsyncIterator[HaproxyKit]:
    namespace = str(await asyncio.to_thread(Path("/proc/thread-self/ns/net").readlink))
    await tools.run("sh", "-c", f'test "$(readlink /proc/self/ns/net)" = "{namespace}"')
    gone = Rule("gone", RuleTable(paths=("/gone",), answer="status 410"))
    pool = Pool("shop", PoolTable(members=(backend.at,), check="tcp"), (gone,))
    kit = HaproxyKit(HaproxyParameters(**{"listen": (AT,), "pool": pool, **settings}), tools)
    await kit.restore()
    try:
        yield kit
    finally:
        await kit.force_remove()


async def begin_request(backend: FakeBackend) -> http.client.HTTPConnection:
    client = http.client.HTTPConnection(AT.host, AT.port, timeout=30)
    client.request("GET", "/slow")
    await until(lambda: backend.requested_paths)
    return client


def is_paused() -> bool:
    """Return whether a connection attempt is neither accepted nor refused."""
    with socket.socket() as client:
        client.settimeout(0)
        client.connect_ex((AT.host, AT.port))
        return not select.select([], [client], [], 0.2)[1]


@on_loop
async def test_drain_waits_for_slow_request_and_serves_new_clients(
    backend: FakeBackend, tools: Tools
) -> None:
    async with balancer(tools, backend, move_pause_timeout_ms=0) as kit:
        with closing(await begin_request(backend)) as client:
            drain = asyncio.create_task(kit.drain())
            await asyncio.wait([drain], timeout=2 * move_drain.SLOW_REQUEST_S)
            assert (http_request(AT, "/gone")[0], drain.done()) == (410, False)
            backend.may_respond.set()
            await drain
            assert client.getresponse().read() == b"app"


@on_loop
async def test_pause_delays_new_clients_and_ends_keep_alive(backend: FakeBackend, tools: Tools) -> None:
    async with balancer(tools, backend, move_drain_timeout_ms=0, move_pause_timeout_ms=30_000) as kit:
        await kit.quick_check()
        worker = kit.processes()
        with closing(await begin_request(backend)) as client:
            drain = asyncio.create_task(kit.pause(60))
            await until(lambda: kit.processes() != worker and not kit._proxy.update_lock().locked())
            assert (is_paused(), drain.done()) == (True, False)
            backend.may_respond.set()
            with client.getresponse() as response:
                assert (response.read(), response.will_close) == (b"app", True)
            await drain
        await kit.end_drain()
        assert http_get(AT) == "app"
        await tools.run("sh", "-c", 'test -z "$(nft list tables)"')


@on_loop
async def test_endless_request_does_not_extend_the_pause(backend: FakeBackend, tools: Tools) -> None:
    lines = list[str]()
    settings = {"move_drain_timeout_ms": 100, "move_pause_timeout_ms": 30_000}
    async with balancer(replace(tools, report_forced_stop=lines.append), backend, **settings) as kit:
        with closing(await begin_request(backend)):
            await kit.drain()
            await kit.pause(60)
            await kit.remove()
    assert lines[0] == "The stop cut 1 request or connection that outlasted move_drain_timeout"


@pytest.mark.parametrize(
    ("drain_ms", "pause_ms", "is_cancelled", "keys"),
    [(1, 0, False, ["move_drain_timeout"]), (0, 1, False, ["move_pause_timeout"]), (1, 0, True, [])],
)
@on_loop
async def test_only_a_completed_stop_reports_cut_requests(
    *, backend: FakeBackend, tools: Tools, drain_ms: int, pause_ms: int, is_cancelled: bool, keys: list[str]
) -> None:
    lines, pool = list[str](), Pool("shop", PoolTable(members=(backend.at,), protocol="tcp"))
    settings = {"move_drain_timeout_ms": drain_ms, "move_pause_timeout_ms": pause_ms, "pool": pool}
    async with balancer(replace(tools, report_forced_stop=lines.append), backend, **settings) as kit:
        with closing(await begin_request(backend)):
            await (kit.drain() if drain_ms else kit.pause(60))
            if is_cancelled:
                await kit.end_drain()
            await kit.remove()
            await kit.remove()
    assert [line.split()[-1] for line in lines if "outlasted" in line] == keys


@on_loop
async def test_pause_expires_without_the_agent(backend: FakeBackend, tools: Tools) -> None:
    listen = (HostPort("0.0.0.0", 80), HostPort("::1", 80))
    async with balancer(tools, backend, listen=listen, move_pause_timeout_ms=1) as kit:
        await kit.pause(0.5)
        await tools.run("nft", "list", "table", "inet", f"kagemusha-pause-{tools.tag}")
        assert http_request(AT, "/gone")[0] == 410


@on_loop
async def test_drain_succeeds_without_nftables(backend: FakeBackend, tools: Tools) -> None:
    async def run(*argv: str, **options: Any) -> Any:
        return await tools.run(*("/missing/nft" if word == "nft" else word for word in argv), **options)

    lines = list[str]()
    async with balancer(replace(tools, run=run, log=lines.append), backend) as kit:
        await kit.pause(60)
        await kit.end_drain()
    assert any("cannot pause new connections" in line for line in lines)


@on_loop
async def test_withdraw_deletes_the_table_and_files_of_a_killed_agent(
    backend: FakeBackend, tools: Tools
) -> None:
    async with balancer(tools, backend) as kit:
        await kit.pause(60)
        assert is_paused()
        for _ in range(2):
            await HaproxyKit(kit.parameters, tools).withdraw()
            assert not list(tools.site.runtime_dir.glob("haproxy/*"))
        await tools.run("sh", "-c", 'test -z "$(nft list tables)"')


@pytest.mark.parametrize(("pause_ms", "notes"), [(2_000, [True]), (0, [])])
@on_loop
async def test_missing_nft_is_a_note(
    tools: Tools, monkeypatch: pytest.MonkeyPatch, pause_ms: int, notes: list[bool]
) -> None:
    monkeypatch.setattr(move_drain, "find_program", lambda _: None)
    pool = Pool("shop", PoolTable(members=("127.0.7.2:80",), check="tcp"))
    kit = HaproxyKit(HaproxyParameters(listen=(AT,), pool=pool, move_pause_timeout_ms=pause_ms), tools)
    assert [finding.note for finding in await kit.validate() if "nft " in finding.problem] == notes


def test_send_queues_include_undelivered_response_of_closed_socket() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        ports = [HostPort(*server.getsockname())]
        with server.accept()[0] as accepted:
            assert list(send_queues(ports).values()) == [0]
            accepted.send(bytes(20_000_000), socket.MSG_DONTWAIT)
        assert sum(send_queues(ports).values()) > 0
