"""Tests which actions of a kit recover a resource that has a health check."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.config.schema.health_check import HealthCheckTable
from agent.core.enums import Action, Outcome
from agent.executor.actions import ActionRunner
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.checks.probe import Probe
from recovery_kits.contract import Check
from tests.support.fake_kit import TAG, ActionHarness, FakeKit, forever
from tests.support.health_server import health_server, response
from tests.support.waiting import on_loop


@pytest.mark.parametrize(
    ("kind", "status", "check", "expected"),
    [
        ("haproxy", 500, Check.ok(), ["quick_check", "force_remove", "restore"]),
        ("haproxy", 503, Check.ok(), ["recover"]),
        ("nfs", 500, Check.ok(), ["quick_check", "remove", "restore"]),
        ("nfs", 500, Check.failed("rpc.mountd is not running"), ["quick_check", "recover"]),
        ("nfs", 500, None, ["quick_check", "recover"]),
        ("nfs", 200, Check.ok(), ["recover"]),
        ("filesystem", 500, Check.ok(), ["recover"]),
    ],
)
@on_loop
async def test_recovery_restarts_server_if_only_health_check_fails(
    monkeypatch: pytest.MonkeyPatch, kind: str, status: int, check: Check | None, expected: list[str]
) -> None:
    async with health_server(status) as server, asyncio.TaskGroup() as group:

        async def behave(kit: FakeKit) -> Check | None:
            if kit.called[-1] in {"restore", "recover"}:
                server.reply = response(200)
            elif check is None:  # The kit's check hangs.
                await forever(kit)
            return check

        monkeypatch.setattr(FakeKit, "kind", kind)
        harness = ActionHarness(group, FakeKit(behave))
        tools: Any = SimpleNamespace(limits=SimpleNamespace(check_ms=50))
        monkeypatch.setattr(harness.kit, "tools", tools)
        monitor = HealthMonitor(Probe(HealthCheckTable(port=server.port, timeout_ms=30_000), tools))
        harness.actions = ActionRunner(
            group, harness._clock, harness.finished.append, monitor_of=lambda _tag: monitor
        )
        harness.actions.use({TAG: harness.kit})
        harness.start(Action.RECOVER)
        assert await harness.wait_result() == (Outcome.OK, "")
        assert harness.kit.called == expected
