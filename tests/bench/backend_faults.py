"""Measure how quickly a load balancer reacts when its backends fail, hang or slow down."""

import asyncio
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from agent.process.runner import Runner
from recovery_kits.contract import Site, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.testing import tools as usual
from tests.bench.figures import Figure
from tests.cluster.cluster import Cluster, now_ms
from tests.cluster.failover.reachability import cut_off, wait_reached
from tests.kits.haproxy.clients import free_address, http_get, http_request, pool_stats, serving
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.machines.load_balancers import BALANCER_SETTINGS, Backends
from tests.machines.machine import PATH, wait_until

CHECK_INTERVAL_S = 2.0  # The interval between HAProxy's health checks.
TIMEOUT_S = 30.0
WEIGHT_SETTLE_S = 120.0  # The time that a slow backend needs to reach the minimum weight.


def figures(times: int) -> Iterator[Figure]:
    """Measure the load balancer's reaction to each kind of backend fault, using Debian's HAProxy.

    The backends listen on the loopback interface, except in the last measurement, which uses the reference
    cluster.
    """
    if os.geteuid() != 0 or shutil.which("haproxy", path=PATH) is None:
        print("members: skipped, because it requires root and haproxy. Run `make setup-bench` as root.")
        return
    with tempfile.TemporaryDirectory(prefix="kage-lb-") as name:
        folder = Path(name)
        site = Site(cluster="bench", state_dir=folder, runtime_dir=folder)
        tools = replace(usual(Runner(folder / "output")), site=site)
        for label, measure, budget_s in (
            ("a member's health page is wrong: out after", _wrong_health_page, 7.0),
            ("a member hangs: out after", _hang, 13.0),
            ("the last member is killed: sorry page after", _sorry_page, 7.0),
            ("a member is out: its idle TCP client is told after", _idle_client, 1.0),
        ):
            yield Figure(label, "s", tuple(measure(tools) for _ in range(times)), budget_s)
        yield Figure(
            "one slow member of three: p95 with dynamic weights",
            "of it",
            (_dynamic_weights_ratio(tools),),
            0.5,
        )
    yield Figure(
        "only the active balancer loses its members: moved after", "s", (_unreachable_backends(),), 12.0
    )


def _detection_time_s(
    tools: Tools, fault: Callable[[], object], detected: Callable[[], object] | None = None
) -> float:
    """Inject `fault` at a random time between two health checks, and return the seconds until it is detected.

    The fault counts as detected when `detected()` is true or, by default, when the first backend is marked
    down.
    """
    wait_until(lambda: pool_stats(tools).members[0].answers, TIMEOUT_S, "the backend passes a health check")
    time.sleep(random.uniform(0, CHECK_INTERVAL_S))
    started_at = time.monotonic()
    fault()
    wait_until(
        detected or (lambda: pool_stats(tools).members[0].state == "down"), TIMEOUT_S, "the fault is detected"
    )
    return time.monotonic() - started_at


def _wrong_health_page(tools: Tools) -> float:
    with running(FakeBackend("app-01")) as member:
        table = PoolTable(members=(member.at,), check_path="/health", check_expect="ready")
        with serving(tools, Pool("shop", table)):
            return _detection_time_s(tools, lambda: setattr(member, "health", "no database"))


def _hang(tools: Tools) -> float:
    with _backend_process() as (at, process), serving(tools, Pool("shop", PoolTable(members=(str(at),)))):
        return _detection_time_s(tools, lambda: process.send_signal(signal.SIGSTOP))


def _sorry_page(tools: Tools) -> float:
    page = tools.site.runtime_dir / "sorry.html"
    page.write_text("sorry")
    with (
        _backend_process() as (member, process),
        serving(tools, Pool("shop", PoolTable(members=(str(member),), sorry_page=page))) as at,
    ):
        return _detection_time_s(
            tools, process.kill, lambda: http_request(at, method="POST")[:2] == (503, "sorry")
        )


def _idle_client(tools: Tools) -> float:
    with socket.create_server(("127.0.0.1", free_address().port)) as member:
        table = PoolTable(members=(f"127.0.0.1:{member.getsockname()[1]}",), protocol="tcp")
        with (
            serving(tools, Pool("shop", table)) as at,
            socket.create_connection((at.host, at.port), timeout=TIMEOUT_S) as client,
        ):
            client.sendall(b"hello")
            while (accepted := member.accept()[0]).recv(5) != b"hello":
                accepted.close()  # This connection was a health check.
            with closing(accepted):
                _detection_time_s(tools, member.close)
                down_at = time.monotonic()
                client.recv(1)
                return time.monotonic() - down_at


def _dynamic_weights_ratio(tools: Tools) -> float:
    """Return the p95 latency with dynamic weights divided by the p95 latency with equal round-robin weights.

    One of the three backends takes 200 ms per request, and the others take 10 ms.
    """

    def p95_s(at: HostPort, requests: int) -> float:
        latencies_s = list[float]()
        for _ in range(requests):
            started_at = time.monotonic()
            http_get(at)
            latencies_s.append(time.monotonic() - started_at)
        return sorted(latencies_s)[requests * 95 // 100]

    async def measure(kit: HaproxyKit, at: HostPort) -> float:
        await kit.restore()
        before_s, deadline = await asyncio.to_thread(p95_s, at, 60), time.monotonic() + WEIGHT_SETTLE_S
        background_task = asyncio.create_task(kit.attend())
        while time.monotonic() < deadline:
            await asyncio.to_thread(p95_s, at, 30)
        after_s = await asyncio.to_thread(p95_s, at, 1_050)
        background_task.cancel()
        return after_s / before_s

    with ExitStack() as stack:
        members = tuple(str(stack.enter_context(_backend_process(delay_ms))[0]) for delay_ms in (200, 10, 10))
        table = PoolTable(members=members, balance="round-robin", weights="dynamic", check="tcp")
        at = free_address()
        kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=Pool("shop", table)), tools)
        stack.callback(lambda: asyncio.run(kit.force_remove()))
        return asyncio.run(measure(kit, at))


def _unreachable_backends() -> float:
    with Cluster(BALANCER_SETTINGS) as cluster:
        Backends(cluster.vpc)
        cluster.start()
        cluster.begin_on("db-01")
        wait_reached(cluster, 3, 3)
        cut_at_ms = now_ms()
        cut_off(cluster, "db-01")
        return (
            cluster.wait_for_event(cut_at_ms, "db-02", "in-service", within_s=60).at_ms - cut_at_ms
        ) / 1_000


@contextmanager
def _backend_process(takes_ms: int = 0) -> Iterator[tuple[HostPort, subprocess.Popen[bytes]]]:
    """Run an HTTP backend that takes `takes_ms` per request, and yield its address and process once it
    responds.
    """

    def responds() -> bool:
        with suppress(OSError):
            return bool(http_get(at))
        return False

    at = free_address()
    argv = (sys.executable, "-m", "tests.machines.member", "app", at.host, str(at.port), "1000")
    with subprocess.Popen([*argv, str(takes_ms)]) as process:
        try:
            wait_until(responds, TIMEOUT_S, "the backend responds")
            yield at, process
        finally:
            process.kill()
