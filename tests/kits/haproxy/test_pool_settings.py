"""Tests of a pool's checks, retries, protocols, affinity, DNS names and raw lines, with a real HAProxy."""

import asyncio
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from agent.config.toml.host_port import HostPort
from agent.core.ids import NodeId, Tag
from agent.core.text.output import join_output
from agent.executor.starts.preflight import with_location
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.classes import parse_counts
from recovery_kits.haproxy.updates import member_names
from tests.kits.haproxy.clients import (
    admin_command,
    admin_socket_path,
    free_address,
    http_get,
    http_request,
    pool_stats,
    run_until,
    serving,
)
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.kits.haproxy.test_toml import WEB, read
from tests.machines.machine import wait_until

Members = tuple[FakeBackend, FakeBackend]


def shop(*members: object, **settings: Any) -> Pool:
    return Pool("shop", PoolTable(members=tuple(map(str, members)), **{"check_path": "/health", **settings}))


def states(tools: Tools) -> list[str]:
    return [backend.state for backend in pool_stats(tools).members]


@contextmanager
def listener() -> Iterator[tuple[HostPort, socket.socket]]:
    """Yield the address and socket of a backend whose connections the test accepts itself."""
    at = free_address()
    with socket.create_server((at.host, at.port)) as server:
        server.settimeout(30)
        yield at, server


def accept_with(server: socket.socket, marker: bytes) -> tuple[socket.socket, bytes]:
    """Return the first connection that sends `marker`, with its data. Other connections are closed."""
    while True:
        connection, data = server.accept()[0], b""
        connection.settimeout(30)
        with suppress(ConnectionError):
            while marker not in data and (chunk := connection.recv(4_096)):
                data += chunk
        if marker in data:
            return connection, data
        connection.close()


@pytest.mark.parametrize("cut_sessions", [None, True])
def test_failed_check_cuts_request_in_flight_only_if_configured(
    members: Members, tools: Tools, cut_sessions: bool | None
) -> None:
    first, second = members
    checks = {"check_expect": "ready", "check_interval_ms": 100, "check_timeout_ms": 20_000}
    pool = shop(first.at, second.at, balance="first-alive", cut_sessions=cut_sessions, **checks)
    with serving(tools, pool) as at, ThreadPoolExecutor() as threads:
        first.may_respond.clear()
        report = threads.submit(http_get, at, "/report")
        wait_until(lambda: first.requested_paths, 30, "the request arrives")
        first.health = "busy"
        wait_until(lambda: states(tools)[0] == "down", 30, "the backend is down")
        assert http_get(at) == second.name
        first.may_respond.set()
        assert isinstance(report.exception(), OSError) if cut_sessions else report.result() == first.name
    assert (first.requested_paths, second.requested_paths) == (["/report"], ["/"])


def test_unanswered_request_is_not_repeated(members: Members, tools: Tools) -> None:
    with (
        listener() as (member, server),
        serving(tools, shop(member, members[0].at, balance="round-robin", check="tcp")) as at,
        ThreadPoolExecutor() as threads,
    ):
        response = threads.submit(http_request, at, "/report")
        accept_with(server, b"/report")[0].close()
        assert response.result()[0] == 502
    assert members[0].requested_paths == []


@pytest.mark.parametrize("balance", ["least-connections", "round-robin", "client", "first-alive"])
def test_backends_that_refuse_connections_cost_no_request(tools: Tools, balance: str) -> None:
    with running(FakeBackend("survivor")) as survivor, ExitStack() as doomed:
        dead = [doomed.enter_context(running(FakeBackend(name))).at for name in ("app-01", "app-02")]
        with serving(tools, shop(*dead, survivor.at, balance=balance, check_interval_ms=600_000)) as at:
            wait_until(lambda: all(row.answers for row in pool_stats(tools).members), 30, "the first checks")
            doomed.close()
            assert {http_get(at, source=f"127.0.0.{host}") for host in range(1, 9)} == {"survivor"}


@pytest.mark.parametrize(
    ("version", "header"), [("v1", b"PROXY TCP4 127.0.0.9 "), ("v2", b"\r\n\r\n\0\r\nQUIT\n")]
)
def test_backend_receives_proxy_header(tools: Tools, version: str, header: bytes) -> None:
    with (
        listener() as (member, server),
        serving(tools, shop(member, protocol="tcp", send_proxy=version)) as at,
        socket.create_connection((at.host, at.port), 30, ("127.0.0.9", 0)) as client,
    ):
        client.sendall(b"hello")
        connection, data = accept_with(server, b"hello")
        connection.close()
    assert data.startswith(header)


@pytest.mark.parametrize(("status", "state"), [(1, "up"), (2, "down")])
def test_grpc_check_passes_only_for_serving_status(tools: Tools, status: int, state: str) -> None:
    message = bytes.fromhex("000007 00 00 00000001 0000000002 08") + bytes([status])
    trailers = bytes.fromhex("000000 01 05 00000001")
    checks = {"check": "grpc", "check_service": "shop.Orders", "check_timeout_ms": 20_000, "check_fall": 1}
    with listener() as (member, server), serving(tools, shop(member, http_version="2", **checks)):
        connection, request = accept_with(server, b"\0\0\0\0\x0d\x0a\x0bshop.Orders")
        with connection:
            connection.sendall(message + trailers)
            wait_until(lambda: (row := pool_stats(tools).members[0]).answers or row.why, 30, "a result")
        assert states(tools) == [state]
    assert b"/grpc.health.v1.Health/Check" in request


def test_requests_and_checks_use_http2(members: Members, tools: Tools) -> None:
    """A second load balancer is the backend, and rejects every other HTTP version."""
    only_http2 = ("frontend: http-request deny unless { fc_http_major 2 }",)
    with (
        serving(replace(tools, tag="inner"), shop(members[0].at), raw=only_http2) as inner,
        serving(tools, shop(inner, http_version="2")) as at,
    ):
        wait_until(lambda: pool_stats(tools).members[0].answers, 30, "the check passes")
        assert (http_request(inner)[0], http_get(at)) == (403, members[0].name)


def test_affinity_cookie_has_attributes_and_raw_lines_apply(members: Members, tools: Tools) -> None:
    attributes = ("Secure", "HttpOnly", "SameSite=None")
    pool = shop(
        members[0].at, affinity="active", affinity_cookie_attributes=attributes, affinity_timeout_ms=60_000
    )
    raw = ("global: maxconn 123", "backend shop: http-response set-header X-Pool shop")
    with serving(tools, pool, raw=raw) as at:
        headers = http_request(at)[2]
        assert "Maxconn: 123\n" in admin_command(admin_socket_path(tools), "show info")
    assert headers["Set-Cookie"].endswith("; Secure; HttpOnly; SameSite=None")
    assert "|" in headers["Set-Cookie"], "the cookie records the time of the last request"
    assert headers["X-Pool"] == "shop"


def test_clients_of_one_network_share_a_backend(members: Members, tools: Tools) -> None:
    settings = {"affinity": "client", "affinity_mask": 24, "affinity_timeout_ms": 7_200_000}
    tools = replace(
        tools, site=replace(tools.site, nodes={tools.node: ("127.0.0.1",)}), secrets=lambda _: (b"k" * 32,)
    )
    pool = shop(*(member.at for member in members), balance="round-robin", **settings)
    with serving(tools, pool, peer_port=free_address().port) as at:
        served = [{http_get(at, source=f"127.0.{net}.{host}") for host in (1, 2, 3)} for net in (1, 2)]
        table = admin_command(admin_socket_path(tools), "show table shop")
    assert served == [{"app-01"}, {"app-02"}]
    assert int(table.partition("exp=")[2].split()[0]) > 3_600_000


def test_class_counters_separate_wait_from_service_time(members: Members, tools: Tools) -> None:
    backend = members[0]
    classes = tuple(RequestClass(name, ClassTable(importance=1, paths=(f"/{name}",))) for name in ("a", "b"))
    pool = replace(shop(backend.at, requests_at_once=1, queue_within_ms=60_000), classes=classes)
    with serving(tools, pool) as at, ThreadPoolExecutor() as threads:
        backend.may_respond.clear()
        served = threads.submit(http_get, at, "/a")
        wait_until(lambda: backend.requested_paths, 30, "the first request arrives")
        queued = threads.submit(http_get, at, "/b")
        wait_until(lambda: pool_stats(tools).waiting, 30, "the second request is queued")
        backend.may_respond.wait(0.3)
        backend.may_respond.set()
        assert served.result() == queued.result()
        counts = parse_counts(admin_command(admin_socket_path(tools), "show table shop:classes"))
    assert counts["a"].answered == counts["b"].answered == 1
    assert counts["a"].wait_ms < 290 <= min(counts["a"].service_ms, counts["b"].wait_ms)


def test_named_backend_follows_dns_and_survives_its_outage(
    tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> None:
    records, port, at = dict[str, tuple[str, ...]](), free_address().port, free_address()

    def look_up(host: str) -> tuple[str, ...]:
        if host not in records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return records[host]

    def names() -> list[str]:
        return [backend.name for backend in pool_stats(tools).members if backend.answers]

    monkeypatch.setattr(member_names, "look_up", look_up)
    monkeypatch.setattr(member_names, "RESOLVE_INTERVAL_S", 0.0)
    monkeypatch.setattr("recovery_kits.haproxy.kit.POLL_INTERVAL_S", 0.05)
    pool = shop(f"app.test:{port}", check_interval_ms=100, check_timeout_ms=20_000)
    parameters = HaproxyParameters(listen=(at,), pool=pool)
    kit = HaproxyKit(parameters, tools)
    with ExitStack() as stack:
        stack.callback(lambda: asyncio.run(kit.force_remove()))
        asyncio.run(kit.restore())
        assert http_request(at)[0] == 503
        (note,) = asyncio.run(kit.validate())
        assert note.note
        assert "app.test (Name or service not known)" in note.problem
        for host in ("127.0.7.2", "127.0.7.3"):
            stack.enter_context(running(FakeBackend(host, at=HostPort(host, port))))
            records["app.test"], expected = (host,), [f"{host}:{port}"]
            asyncio.run(run_until(kit.attend(), lambda expected=expected: names() == expected))  # type: ignore[misc]
            assert http_get(at) == host
        records.clear()
        asyncio.run(kit.force_remove())
        asyncio.run(HaproxyKit(parameters, tools).restore())
        assert http_get(at) == "127.0.7.3"


@pytest.mark.parametrize(
    ("table", "keys", "offset", "problem"),
    [
        (
            'pool = "shop"',
            'raw = [\n"global: maxconn 9",\n"backend: compresion algo gzip",\n]',
            3,
            "compresion",
        ),
        ('pool = "shop"', 'raw = [\n"frontend: use_backend nowhere if TRUE",\n]', 1, "nowhere"),
        ("[pool.shop]", 'check_path = "/health check"', 1, "is not a request path"),
        ("[pool.shop]", 'check_path = "health"', 1, "is not a request path"),
    ],
)
def test_validation_names_the_line_of_a_bad_value(
    tools: Tools, table: str, keys: str, offset: int, problem: str
) -> None:
    config, node, tag = read(WEB.replace(table, f"{table}\n{keys}")), NodeId("db-01"), Tag("lb-web")
    (finding,) = asyncio.run(HaproxyKit(config.resources[tag].parameters[node], tools).validate())
    line = WEB.splitlines().index(table) + 1 + offset
    assert with_location(config, node, tag, finding).problem.startswith(f"cluster.toml:{line}: ")
    assert problem in join_output(finding.problem, finding.output)
    assert not finding.note
