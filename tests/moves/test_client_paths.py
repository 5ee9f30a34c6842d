"""Tests of running agents that probe a virtual address, for which a second loopback address stands in."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address
from unittest.mock import AsyncMock

import pytest

from agent.api.reports.evidence import Evidence
from agent.config.toml.host_port import HostPort
from agent.core.messages import BringInService, TakeOutOfService
from agent.health.health import with_health
from agent.health.service_state import INTERRUPTED, SERVING, service_state
from agent.moves.client_paths import monitor, probes, verified
from recovery_kits.contract import Check, Finding, ServesClients
from recovery_kits.generic import GenericKit
from recovery_kits.haproxy.kit import HaproxyKit
from tests.executor.test_health_checks import calls, health_check, texts, web_config
from tests.support.capabilities import RAW_SOCKETS, needs
from tests.support.health_server import HealthServer, health_server
from tests.support.in_process_agent import ME, NAME, PEER, make_backend, read_config
from tests.support.in_process_pair import running_node, running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

VIP = "127.92.9.9"


@pytest.fixture(autouse=True)
def fast_probes_of_top_resource(monkeypatch):
    addresses = classmethod(lambda _, parameters: [ip_address(VIP)] if parameters.id == "top" else [])
    monkeypatch.setattr(GenericKit, "answers_on", addresses)
    for name in ("INTERVAL_S", "RETRY_S", "UNVERIFIED_INTERVAL_S", "BATCH_S"):
        monkeypatch.setattr(monitor, name, 0.02)


@asynccontextmanager
async def listening_at_vip(port):
    state = HealthServer()
    server = await asyncio.start_server(state.serve, VIP, port)
    try:
        yield state
    finally:
        server.close()


async def until_paths(node, **expected):
    """Wait until a node has the expected result of each prober, and remembers the paths that work.

    A node remembers a peer's result in its next update. A move before that would leave the path unverified.
    """
    spec = node.agent.config.cluster.hierarchies[0]
    paths = node.agent.client_paths

    def is_settled():
        results = {prober: report.result for prober, report in paths.results(spec)}
        working = {path.key for path in paths._paths(spec) if results.get(path.prober) == "ok"}
        return results == expected and working <= paths._verified.keys

    await until(is_settled)


def state_seen_by(node):
    status = make_backend(node.agent).reports.status()
    return service_state(status, status.hierarchies[0])


@on_loop
async def test_path_fails_only_after_it_has_worked_and_nothing_is_restarted(tmp_path):
    async with (
        health_server() as local,
        running_pair(tmp_path, web_config(tmp_path, settings=health_check(local))) as (a, b),
    ):
        await until_paths(b, a="unverified", b="unverified")
        assert not a.agent.client_paths.has_worked_here(NAME)
        assert (state_seen_by(b), texts(a.agent, "client-path-failed")) == (SERVING, [])
        async with listening_at_vip(local.port) as public:
            await until_paths(b, a="ok", b="ok")
            await until(lambda: a.agent.client_paths.has_worked_here(NAME))
            assert public.requests[0] == local.requests[0]
        await until_paths(b, a="failed")
        assert state_seen_by(a) == state_seen_by(b) == INTERRUPTED
        (alarm,) = texts(a.agent, "client-path-failed")
        assert f"{VIP}:{local.port}" in alarm
        async with listening_at_vip(local.port):
            await until_paths(b, a="ok", b="ok")
            assert len(texts(a.agent, "client-path-ok")) == 1
        assert (calls(tmp_path), calls(tmp_path, "b")) == (["restore"], [])


@pytest.mark.parametrize(
    ("delay_s", "syn_error", "has_alarm"), [(1.5, None, False), (1.5, TimeoutError, True), (600, None, True)]
)
@on_loop
async def test_slow_path_fails_only_if_its_port_is_silent_or_it_never_answers(
    tmp_path, monkeypatch, delay_s, syn_error, has_alarm
):
    build_probe = monitor.build_probe

    def with_short_timeout(target, tools):
        check = replace(target.check, timeout_ms=50)
        return build_probe(target._replace(check=check), tools)

    monkeypatch.setattr(monitor, "build_probe", with_short_timeout)
    monkeypatch.setattr(probes, "probe_port", AsyncMock(side_effect=syn_error))
    monkeypatch.setattr(probes, "MAX_BUSY_WAIT_S", 30 if delay_s < 30 else 0.3)
    async with health_server() as local, listening_at_vip(local.port) as public:
        text = web_config(tmp_path, settings=f"health-check.port = {local.port}\n")
        async with running_pair(tmp_path, text) as (a, b):
            await until_paths(b, a="ok", b="ok")
            public.delay_s = delay_s
            await asyncio.sleep(0 if has_alarm else 2 * delay_s)
            await (until_paths(b, a="failed") if has_alarm else until_paths(b, a="ok", b="ok"))
            assert any(texts(node.agent, "client-path-failed") for node in (a, b)) is has_alarm


@on_loop
async def test_new_owner_knows_that_path_has_worked_and_stop_ends_alarm(tmp_path):
    async with (
        health_server() as local,
        running_pair(tmp_path, web_config(tmp_path, settings=health_check(local))) as (a, b),
    ):
        async with listening_at_vip(local.port):
            await until_b_stands_by(a)
            await until_paths(b, a="ok", b="ok")
        await a.agent.command(BringInService(hierarchy=NAME, node=PEER))
        await until(lambda: b.agent.context.cluster.owner_of(NAME) == PEER)
        await until_paths(b, b="failed")
        await b.agent.command(TakeOutOfService(hierarchy=NAME))
        await until_paths(a)
        await until(lambda: not any("client-path" in item.kind.value for item in b.agent.conditions.active()))
        assert texts(b.agent, "client-path-dropped")


@on_loop
async def test_worked_path_is_remembered_across_restart_until_probes_are_off(tmp_path):
    async with health_server() as local:
        text, saved = web_config(tmp_path, settings=health_check(local)), tmp_path / "a/state" / verified.FILE
        saved.parent.mkdir(parents=True)
        saved.write_text("[{damaged")
        async with listening_at_vip(local.port), running_node(tmp_path / "a", ME, text):
            await until(lambda: saved.exists() and VIP in saved.read_text())
        async with running_node(tmp_path / "a", ME, text) as a:
            await until_paths(a, a="failed")
            a.file.write_text(text.replace("[hierarchy.app]", '[hierarchy.app]\nclient_probes = "off"'))
            a.agent.activate_config(read_config(a.file))
            await until(lambda: saved.read_text() == "[]")
            assert state_seen_by(a) == SERVING


@pytest.mark.parametrize(("has_route", "expected"), [(False, "unverified"), (True, "failed")])
@on_loop
async def test_third_node_reports_failure_only_if_its_own_path_has_worked(
    tmp_path, monkeypatch, has_route, expected
):
    async def probe(node):
        return Check.ok() if has_route or node != "c" else Check.failed("no route")

    monkeypatch.setattr(monitor, "build_probe", lambda _, tools: lambda: probe(tools.node))
    async with health_server() as local, AsyncExitStack() as stack:
        text = web_config(tmp_path, settings=health_check(local)).replace('["a", "b"]', '["a", "b", "c"]')
        for network in ("127.92.1", "127.92.2"):
            text = text.replace(f'b = "{network}.2"', f'b = "{network}.2"\nc = "{network}.3"')
        a = await stack.enter_async_context(running_node(tmp_path / "a", ME, text))
        await until_paths(a, a="ok")
        async with running_node(tmp_path / "b", PEER, text):
            await until_paths(a, a="ok", b="ok")
            c = await stack.enter_async_context(running_node(tmp_path / "c", "c", text))
            await until_paths(c, a="ok", b="ok")
            saved = tmp_path / "c/state" / verified.FILE
            await until(lambda: saved.exists() and ('"c"' in saved.read_text()) == has_route)
            has_route = False
        await until_paths(a, a="ok", c=expected)


@on_loop
async def test_failing_path_is_not_healthy_before_its_failure_is_confirmed(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "CONFIRMATIONS", 1_000_000)
    async with health_server() as local:
        text, saved = web_config(tmp_path, settings=health_check(local)), tmp_path / "a/state" / verified.FILE
        async with listening_at_vip(local.port), running_node(tmp_path / "a", ME, text):
            await until(saved.exists)
        async with running_node(tmp_path / "a", ME, text) as a:
            reports = make_backend(a.agent).reports
            await until(lambda: any(path.why for path in reports.status().hierarchies[0].client_paths))
            assert with_health(reports.status(), Evidence()).health.services[NAME] == "unknown"
            assert not texts(a.agent, "client-path-failed")


@needs(RAW_SOCKETS)
@on_loop
async def test_detected_port_is_still_probed_when_new_owner_uses_another(tmp_path, monkeypatch):
    for module in ("monitor", "targets"):
        monkeypatch.setattr(f"agent.moves.client_paths.{module}.{ServesClients.__name__}", GenericKit)
    async with health_server() as first, health_server() as second, listening_at_vip(second.port):
        ports = {("web", "a"): first.port, ("web", "b"): second.port}
        monkeypatch.setattr(GenericKit, "client_ports", lambda *_: None, raising=False)
        monkeypatch.setattr(
            GenericKit, "detected_port", lambda kit: ports.get((kit.tools.tag, kit.tools.node)), raising=False
        )
        async with running_pair(tmp_path, web_config(tmp_path)) as (a, b):
            async with listening_at_vip(first.port) as public:
                await until_b_stands_by(a)
                await until_paths(b, a="ok", b="ok")
                assert not public.requests
            await a.agent.command(BringInService(hierarchy=NAME, node=PEER))
            await until(lambda: b.agent.context.cluster.owner_of(NAME) == PEER)
            await until_paths(b, b="failed")


def test_load_balancer_is_probed_only_where_it_listens():
    class Parameters:
        tcp_endpoints = (
            HostPort("0.0.0.0", 80),
            HostPort(VIP, 443),
            HostPort("::", 81),
            HostPort("127.0.0.1", 82),
        )

    assert HaproxyKit.client_ports(Parameters, ip_address(VIP)) == [80, 443]
    assert HaproxyKit.client_ports(Parameters, ip_address("fd00::1")) == [81]


@on_loop
async def test_owner_reports_obstacle_in_account_whatever_a_standby_finds(tmp_path):
    async with health_server() as local, listening_at_vip(local.port):
        text = web_config(tmp_path, settings=health_check(local))
        async with running_node(tmp_path / "a", ME, text) as a:
            await until_paths(a, a="ok")
            obstacle = Finding("eni-1 drops packets", "", unreachable=f"{VIP}/32")
            a.agent.client_paths.set_obstacles([obstacle])
            await until_paths(a, a="failed")
            assert state_seen_by(a) == INTERRUPTED
            assert "eni-1 drops packets" in texts(a.agent, "client-path-failed")[0]
            async with running_node(tmp_path / "b", PEER, text):
                a.agent.client_paths.set_obstacles([])
                await until_paths(a, a="ok", b="ok")
                a.agent.client_paths.set_obstacles([obstacle])
                await until_paths(a, a="failed")
            a.agent.client_paths.set_obstacles([replace(obstacle, unreachable="127.92.9.8/32")])
            await until_paths(a, a="ok")
            assert calls(tmp_path) == ["restore"]
