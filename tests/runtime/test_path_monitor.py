"""Tests of real comm paths that drop large packets or TCP, in a network namespace with an MTU of 9001."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import cast

import pytest

from agent.config.model import Config
from agent.core.effects import Kind
from agent.core.events import MessageHeard, ReportHeard
from agent.core.model import Heartbeat
from agent.i18n import in_english
from agent.runtime import path_monitor
from agent.runtime.path_monitor import CONFIRMATIONS, PathMonitor
from tests.comm.harness import (
    ENI_0,
    ENI_1,
    FORWARD,
    A,
    Agent,
    B,
    address,
    live_paths,
    report,
    running,
    two_paths,
)
from tests.kits.ip.conftest import NetworkNamespace, network_namespace
from tests.support.services import make_conditions
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PORT, MIRROR_PORT = 7_400, 7_500
HEARTBEAT = Heartbeat(interval_ms=50, dead_after_ms=4_000)
ON_SECOND_PATH = f"ip daddr {address(B, ENI_1)}"
LARGE = "meta length > 1280"


@pytest.fixture
def namespace(monkeypatch: pytest.MonkeyPatch) -> Iterator[NetworkNamespace]:
    """Yield a namespace whose firewall sees single TCP segments, as a router does."""
    monkeypatch.setattr(path_monitor, "PROBE_TIMEOUT_S", 0.5)
    with network_namespace() as created:
        created.sh("ip link set lo up mtu 9001 gso_max_segs 1")
        yield created


def drop(namespace: NetworkNamespace, match: str) -> None:
    namespace.sh(
        "nft add table inet t; nft 'add chain inet t i { type filter hook input priority 0; }';"
        f"nft 'add rule inet t i {match} drop'"
    )


def create_pair() -> tuple[Agent, Agent]:
    return Agent(A, two_paths(PORT), heartbeat=HEARTBEAT), Agent(B, two_paths(PORT), heartbeat=HEARTBEAT)


@pytest.mark.parametrize("match", [LARGE, "meta l4proto tcp"], ids=["large packets", "tcp"])
def test_long_report_and_message_arrive(namespace: NetworkNamespace, match: str) -> None:
    drop(namespace, LARGE)
    drop(namespace, match)

    async def exchange() -> None:
        (a, b), long_report = create_pair(), report(1, resources=2_000)
        async with running(a, b):
            await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
            a.comm.publish(long_report)
            await until(lambda: b.received(ReportHeard))
            a.comm.send(B, FORWARD)
            await until(lambda: b.received(MessageHeard))
        assert [event.report for event in b.received(ReportHeard)] == [long_report]
        assert [event.message for event in b.received(MessageHeard)] == [FORWARD]

    namespace.run_action(lambda: asyncio.wait_for(exchange(), 30))


@pytest.mark.parametrize(
    ("match", "expected"),
    [
        (LARGE, "drops packets of 9001 bytes"),
        (f"tcp dport {PORT}", f"Allow TCP port {PORT}"),
        (f"tcp dport {MIRROR_PORT}", "the mirror data cannot replicate"),
    ],
)
def test_fault_raises_one_alarm_that_ends_after_repair(
    namespace: NetworkNamespace, match: str, expected: str
) -> None:
    drop(namespace, f"{ON_SECOND_PATH} {match}")
    config = SimpleNamespace(
        paths=two_paths(PORT),
        cluster=SimpleNamespace(heartbeat=HEARTBEAT),
        mirror_ports=lambda: {"data": (MIRROR_PORT, {A, B})},
    )

    async def monitor_paths() -> None:
        (a, b), kinds = create_pair(), list[Kind]()
        conditions = make_conditions(lambda kind, _severity, _text: kinds.append(kind))
        monitor = PathMonitor(a.comm, lambda: cast(Config, config), conditions)
        async with running(a, b):
            await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
            for _ in range(CONFIRMATIONS - 1):
                await monitor.check()
            assert not kinds
            while not conditions.active():
                await monitor.check()
            await monitor.check()
            (text,) = (in_english(found.text) for found in conditions.active())
            assert text.startswith(f"Comm path {ENI_1} to {B} ")
            assert expected in text
            await asyncio.to_thread(namespace.sh, "nft delete table inet t")
            while conditions.active():
                await monitor.check()
        assert kinds == [Kind.PATH_IMPAIRED, Kind.PATH_UP]

    namespace.run_action(lambda: asyncio.wait_for(monitor_paths(), 60))
