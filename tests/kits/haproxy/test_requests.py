"""Tests of rules, request classes and health checks, with a real HAProxy and backends on loopback."""

import asyncio
import socket
import ssl
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Network
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.request_classes import ClassTable, RequestClass
from agent.config.schema.rules import Rule, RuleTable
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.classes import RequestCounts
from recovery_kits.haproxy.classes import parse_counts as read_counts
from recovery_kits.mirror.certificates import credentials
from tests.kits.haproxy.clients import (
    FULL_RUN,
    BackgroundClient,
    admin_command,
    admin_socket_path,
    free_address,
    http_get,
    http_request,
    pool_stats,
    serving,
)
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.machines.machine import wait_until

pytestmark = pytest.mark.exhaustive

QUARTER = 2_500 if FULL_RUN else 100  # A quarter of the requests in the load distribution tests.
ORDERS = RequestClass("orders", ClassTable(importance=1, paths=("/orders/*",), goal_ms=1_000))
CHECKS: tuple[dict[str, Any], ...] = (
    *({"check": each} for each in ("tcp", "ldap", "redis", "smtp")),
    *({"check": each, "check_user": "haproxy"} for each in ("mysql", "pgsql")),
)
RULE_CONDITIONS: Mapping[str, Mapping[str, Any]] = {  # Each rule condition, and a request that matches it.
    "everybody": ({}, {}),
    "paths": ({"paths": ("/a", "/b/*")}, {"path": "/b/c"}),
    "hosts": ({"hosts": ("shop.example.com",)}, {"headers": {"Host": "SHOP.example.com:80"}}),
    "methods": ({"methods": ("PUT", "DELETE")}, {"method": "DELETE"}),
    "clients": ({"clients": (IPv4Network("127.9.0.0/16"),)}, {"source": "127.9.0.1"}),
}


def wait_for_states(tools: Tools, *states: str) -> None:
    """Wait until the backends have these states, in the order of the pool."""
    wait_until(lambda: tuple(each.state for each in pool_stats(tools).members) == states, 20, f"{states}")


def test_rule_toggle_applies_under_load_and_survives_restart(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    at, closed = free_address(), Rule("closed", RuleTable(paths=("/admin/*",), answer="status 403", on=False))
    pool = Pool("shop", PoolTable(members=(members[0].at,)), (closed,))
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool), tools)

    async def is_closed() -> bool:
        try:
            await asyncio.to_thread(http_get, at, "/admin/users")
        except ConnectionError as refused:
            return str(refused).startswith("403")
        return False

    async def serve() -> None:
        await kit.restore()
        with BackgroundClient(lambda: http_get(at)) as visitor:
            for state in ("yes", "no") * 50:
                await kit.control("rule", {"name": "closed", "on": state})
                assert await is_closed() is (state == "yes")
        assert visitor.errors == []
        await kit.control("rule", {"name": "closed", "on": "yes"})
        await kit.force_remove()
        await kit.restore()
        assert await is_closed()
        await kit.control("rule", {"name": "closed", "on": "yes", "for_s": "0"})
        assert not await is_closed()
        await kit.force_remove()

    asyncio.run(serve())


def test_request_from_before_reload_counts_as_in_flight(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    member, at = members[0], free_address()
    tables = (
        PoolTable(members=(member.at,), check="tcp", balance=each) for each in ("client", "round-robin")
    )
    before, after = (HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", t)), tools) for t in tables)

    def under_way() -> int:
        asyncio.run(after.control("drain", {"name": member.at}))
        return int(after.details()["members"][0]["under_way"])

    member.may_respond.clear()
    asyncio.run(before.restore())
    try:
        with ThreadPoolExecutor() as clients:
            asked = clients.submit(http_get, at)
            wait_until(lambda: member.requested_paths, 20, "the member has the request")
            asyncio.run(after.restore())
            assert pool_stats(tools).members[0].total == 0, "the new worker knows nothing of it"
            wait_until(lambda: under_way() == 1, 20, "it is counted")
            member.may_respond.set()
            assert asked.result() == member.name
        wait_until(lambda: under_way() == 0, 20, "it is over")
    finally:
        asyncio.run(after.force_remove())


def test_health_check_sends_configured_host_header(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(
        members=(members[0].at,),
        check_path="/host",
        check_host="shop.example.com",
        check_expect="^HTTP/1.1 shop.example.com$",
    )
    with serving(tools, Pool("shop", table)):
        wait_until(lambda: pool_stats(tools).members[0].answers, 20, "the member passes its check")


def test_haproxy_accepts_every_kind_of_pool_and_rule(tools: Tools) -> None:
    answers = ("sorry", "status 403", "redirect https://example.com/?a=100%")
    rules = tuple(
        Rule(f"r{at}", RuleTable(answer=answer, hosts=("a.example",), methods=("POST",)))
        for at, answer in enumerate(answers)
    )
    of_http = PoolTable(
        members=("10.0.3.21:80", "[fd00::1]:80 weight 9"),
        balance="client",
        requests_at_once=9,
        slow_start_ms=30_000,
        check_body="are you there?",
        check_expect="ready|'ready'",
        check_closing="closing",
    )
    others = [PoolTable(members=("10.0.3.21:1",), protocol="tcp", **each) for each in CHECKS]
    with asyncio.Runner() as loop:
        for pool in (
            Pool("shop", of_http, rules),
            Pool("shop", of_http, (), (ORDERS,)),
            *(Pool("shop", each) for each in others),
        ):
            kit = HaproxyKit(HaproxyParameters(listen=(HostPort("10.1.0.20", 80),), pool=pool), tools)
            assert loop.run(kit.validate()) == []


def test_important_request_overtakes_queued_requests(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    member = members[0]
    table = PoolTable(members=(member.at,), requests_at_once=1, guarantee=0, check="tcp")

    def wait_for(count: int) -> None:
        wait_until(lambda: pool_stats(tools).waiting == count, 20, f"{count} wait")

    pool = Pool("shop", table, (), (ORDERS,))
    with serving(tools, pool) as at, ThreadPoolExecutor(5) as clients:
        member.may_respond.clear()
        others = [clients.submit(http_get, at, "/") for _ in range(4)]
        wait_for(3)
        important = clients.submit(http_get, at, "/orders/1")
        wait_for(4)
        member.may_respond.set()
        assert {each.result() for each in (*others, important)} == {"app-01"}
    assert member.requested_paths == ["/", "/orders/1", "/", "/", "/"]


def test_backend_response_time_excludes_queue_time(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(members=(members[0].at,), requests_at_once=1, check="tcp")
    with serving(tools, Pool("shop", table)) as at, ThreadPoolExecutor(2) as clients:
        members[0].may_respond.clear()
        kept = [clients.submit(http_get, at) for _ in range(2)]
        wait_until(lambda: pool_stats(tools).waiting == 1, 20, "one waits")
        waited_until_s = time.monotonic() + 0.2
        wait_until(lambda: time.monotonic() > waited_until_s, 20, "both take long")
        members[0].may_respond.set()
        assert {each.result() for each in kept} == {"app-01"}
        wait_until(lambda: pool_stats(tools).members[0].under_way == 0, 20, "both have ended")
        (member, *_) = pool_stats(tools).members
        assert 100 <= member.begins_ms < member.answer_ms


def test_every_request_is_counted_in_its_class(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    soon = RequestClass("soon", ClassTable(importance=1, paths=("/orders/*",), goal_ms=60_000))
    late = RequestClass("late", ClassTable(importance=2, paths=("/late",), goal_ms=1))
    table = PoolTable(members=(members[0].at,), requests_at_once=1, queue_most=8, guarantee=0, check="tcp")

    def counts() -> dict[str, RequestCounts]:
        table = read_counts(admin_command(admin_socket_path(tools), "show table shop:classes"))
        return {name: RequestCounts(row.requests, row.refused, row.in_time) for name, row in table.items()}

    with serving(tools, Pool("shop", table, (), (soon, late))) as at, ThreadPoolExecutor(9) as clients:
        assert http_get(at, "/orders/1")
        assert counts() == {"soon": RequestCounts(1, 0, 1)}
        members[0].may_respond.clear()
        waiting = [clients.submit(http_get, at, "/late") for _ in range(8)]
        wait_until(lambda: pool_stats(tools).waiting == 7, 20, "7 wait")
        assert http_request(at, "/")[0] == 503
        assert http_request(at, "/late")[0] == 503
        members[0].may_respond.set()
        assert {each.result() for each in waiting} == {"app-01"}
        assert counts() == {
            "soon": RequestCounts(1, 0, 1),
            "late": RequestCounts(9, 1, 0),
            "-": RequestCounts(1, 1, 0),
        }


@pytest.mark.parametrize("condition", RULE_CONDITIONS)
def test_rule_applies_only_to_matching_requests(
    condition: str, members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table, request = RULE_CONDITIONS[condition]
    rule = Rule("closed", RuleTable(answer="status 451", **table))
    with serving(tools, Pool("shop", PoolTable(members=(members[0].at,)), (rule,))) as at:
        assert http_request(at, **request)[0] == 451
        assert http_request(at)[0] == (200 if table else 451)


def test_first_rule_matching_current_hour_responds(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    page, now = tools.site.runtime_dir / "sorry.html", datetime.now(UTC)
    page.write_text("closed")
    before, soon, later = (f"{now + timedelta(hours=each):%H:%M}" for each in (-1, 1, 2))
    rules = (
        Rule("later", RuleTable(answer="status 403", hours=f"{soon}-{later}")),
        Rule("moved", RuleTable(answer="redirect https://example.com/?a=100%", paths=("/old",))),
        Rule("now", RuleTable(answer="sorry", hours=f"{before}-{soon}")),
    )
    with serving(tools, Pool("shop", PoolTable(members=(members[0].at,), sorry_page=page), rules)) as at:
        status, _, headers = http_request(at, "/old")
        assert (status, headers["Location"]) == (302, "https://example.com/?a=100%")
        assert http_request(at)[:2] == (503, "closed")


@pytest.mark.parametrize(
    ("balance", "quarters"),
    [
        ("round-robin", {1, 3}),
        ("client", {0, 4}),
        ("first-alive", {0, 4}),
    ],
)
def test_requests_are_distributed_by_configured_algorithm(
    balance: Any, quarters: set[int], members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    first, second = members
    table = PoolTable(members=(first.at, f"{second.at} weight 3"), balance=balance, check="tcp")
    with serving(tools, Pool("shop", table)) as at:
        got = Counter(http_get(at) for _ in range(4 * QUARTER))
        assert {got["app-01"], got["app-02"]} == {each * QUARTER for each in quarters}
        if balance == "client":
            assert len({http_get(at, source=f"127.0.8.{host}") for host in range(1, 50)}) == 2


def test_least_connections_splits_evenly_between_equal_backends(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(members=tuple(each.at for each in members), balance="least-connections", check="tcp")
    with serving(tools, Pool("shop", table)) as at:
        got = Counter(http_get(at) for _ in range(4 * QUARTER))
    assert got["app-01"] == pytest.approx(got["app-02"], rel=0.1)


def test_busy_backend_gets_no_requests_while_other_is_idle(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(members=tuple(each.at for each in members), check="tcp")
    with serving(tools, Pool("shop", table)) as at, ThreadPoolExecutor(10) as clients:
        for each in members:
            each.may_respond.clear()
        kept = [clients.submit(http_get, at) for _ in range(10)]
        wait_until(lambda: sum(len(each.requested_paths) for each in members) == 10, 20, "all of them hang")
        members[1].may_respond.set()
        wait_until(
            lambda: [each.under_way for each in pool_stats(tools).members][1] == 0, 20, "one is idle again"
        )
        assert {http_get(at) for _ in range(50)} == {"app-02"}
        members[0].may_respond.set()
        assert {each.result() for each in kept} == {"app-01", "app-02"}


def test_backend_traffic_follows_health_page_content(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    table = PoolTable(
        members=tuple(each.at for each in members),
        balance="round-robin",
        affinity="active",
        check_path="/health",
        check_expect="ready",
        check_closing="closing",
    )
    with serving(tools, Pool("shop", table)) as at:
        old = [dict[str, str](), dict[str, str]()]
        homes = [http_get(at, cookies=each) for each in old]
        assert {*homes} == {"app-01", "app-02"}

        members[0].health = "closing"
        wait_for_states(tools, "closing", "up")
        assert {http_get(at) for _ in range(10)} == {"app-02"}
        assert [http_get(at, cookies=each) for each in old] == homes

        members[0].health = "no database"
        wait_for_states(tools, "down", "up")
        assert {http_get(at, cookies=each) for each in old} == {"app-02"}

        members[0].health = "ready"
        wait_for_states(tools, "up", "up")
        assert {http_get(at) for _ in range(10)} == {"app-01", "app-02"}


def test_sorry_page_is_served_when_all_backends_are_down(tools: Tools) -> None:
    page = tools.site.runtime_dir / "sorry.html"
    page.write_text("<h1>Back soon</h1>")
    table = PoolTable(members=(str(free_address()),), sorry_page=page)
    with serving(tools, Pool("shop", table)) as at:
        for method in ("GET", "POST"):
            status, body, headers = http_request(at, "/any", method=method)
            assert (status, body) == (503, page.read_text())
            assert (headers["Cache-Control"], headers["Retry-After"]) == ("no-store", "30")
        assert http_request(at, method="TRACE")[0] == 405


def test_errors_use_configured_error_pages(members: tuple[FakeBackend, FakeBackend], tools: Tools) -> None:
    pages = {which: tools.site.runtime_dir / f"{which}.html" for which in ("4xx", "404", "5xx")}
    for which, page in pages.items():
        page.write_text(f"page {which}")
    closed = Rule("closed", RuleTable(answer="status 403", paths=("/closed",)))
    for replaces in (False, True):
        table = PoolTable(
            members=(members[0].at,),
            check="tcp",
            error_pages=tuple(f"{which} {page}" for which, page in pages.items()),
            replace_errors=replaces,
        )
        with serving(tools, Pool("shop", table, (closed,))) as at:
            assert http_request(at, "/closed")[:2] == (403, "page 4xx")
            assert http_request(at, "/status/404")[:2] == (404, "page 404" if replaces else "app-01")
            assert http_request(at, "/status/500")[:2] == (500, "page 5xx" if replaces else "app-01")
            assert http_request(at, "/")[:2] == (200, "app-01")


def test_busy_above_rule_applies_only_while_pool_is_busy(
    members: tuple[FakeBackend, FakeBackend], tools: Tools
) -> None:
    busy = Rule("busy", RuleTable(answer="status 429", busy_above=2))
    pool = Pool("shop", PoolTable(members=(members[0].at,), check="tcp"), (busy,))
    with serving(tools, pool) as at, ThreadPoolExecutor(3) as clients:
        members[0].may_respond.clear()
        first = [clients.submit(http_get, at) for _ in range(3)]
        wait_until(lambda: len(members[0].requested_paths) == 3, 20, "three are under way")
        assert http_request(at)[0] == 429
        members[0].may_respond.set()
        assert {each.result() for each in first} == {"app-01"}
        assert http_request(at)[0] == 200


def test_tls_backend_must_present_trusted_certificate(tools: Tools) -> None:
    own, strangers = credentials([b"a" * 32]), credentials([b"b" * 32])
    folder = tools.site.runtime_dir
    (folder / "member.pem").write_text(own.certificate + own.private_key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "member.pem")
    with running(FakeBackend("app-01", context)) as member:
        for trusted, state, status in ((own.trusted, "up", 200), (strangers.trusted, "down", 503)):
            (folder / "authority.pem").write_text(trusted)
            table = PoolTable(
                members=(member.at,), tls_authority=folder / "authority.pem", check_path="/health"
            )
            with serving(tools, Pool("shop", table)) as at:
                wait_for_states(tools, state)
                assert http_request(at)[0] == status
        assert member.requested_paths == ["/"]


def test_idle_tcp_client_is_disconnected_when_backend_goes_down(tools: Tools) -> None:
    with socket.create_server(("127.0.0.1", free_address().port)) as member:
        table = PoolTable(members=(f"127.0.0.1:{member.getsockname()[1]}",), protocol="tcp")
        with (
            serving(tools, Pool("shop", table)) as at,
            socket.create_connection((at.host, at.port), timeout=20) as client,
        ):
            client.sendall(b"hello")
            while (taken := member.accept()[0]).recv(5) != b"hello":
                taken.close()  # The connection was a health check.
            member.close()
            with closing(taken):
                assert client.recv(1) == b""
