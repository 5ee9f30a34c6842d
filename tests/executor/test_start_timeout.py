"""Tests of a health check's start timeout, and of the report that a failed application still responds."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from agent.config.schema.health_check import HealthCheckTable
from agent.core.effects import Kind, Notice, Severity, StartAction
from agent.core.enums import Action, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, HierarchyId
from agent.executor import actions
from agent.executor.actions import ActionRunner
from agent.executor.checks import health_checks
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.checks.probe import Probe
from agent.executor.starts import start_watch
from agent.executor.starts.start_history import longest_recent_start_ms
from agent.storage.notice_log import LoggedNotice
from agent.system.clock import boottime_ms
from recovery_kits.contract import Check, KitError, WorksInPart
from tests.support.fake_kit import TAG, Behaviour, FakeKit, forever, raising, returning
from tests.support.health_server import HealthServer, health_server, response
from tests.support.waiting import on_loop, until

RUNNING, CRASHED = returning(Check.ok()), returning(Check.failed("not running"))
CLOSED = b""  # The server closes the connection without a response.


@pytest.fixture(autouse=True)
def short_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_checks, "DEFAULT_START_TIMEOUT_MS", 20)
    monkeypatch.setattr(health_checks, "MIN_WARM_UP_MS", 100)
    monkeypatch.setattr(health_checks, "START_POLL_INTERVAL_S", 0.01)


@dataclass
class Application:
    server: HealthServer
    kit: FakeKit
    monitor: HealthMonitor
    runner: ActionRunner
    results: list[ActionFinished]

    async def run(self, action: Action, limit_ms: int = 20_000, **options: Any) -> tuple[Outcome, bool]:
        if action is Action.CHECK:
            await self.monitor.check_once()
        self.runner.start(StartAction(ActionId(1), HierarchyId("app"), TAG, action, limit_ms, **options))
        await self.runner.wait_until_idle()
        return self.results[-1].outcome, self.results[-1].responds


@asynccontextmanager
async def application(
    behave: Behaviour = RUNNING, longest_start_ms: int = 0, **settings: Any
) -> AsyncIterator[Application]:
    async with health_server(500) as server, asyncio.TaskGroup() as group:
        kit, results = FakeKit(behave), list[ActionFinished]()
        table = HealthCheckTable(port=server.port, **{"timeout_ms": 30_000, **settings})
        monitor = HealthMonitor(Probe(table, kit.tools), longest_start_ms=lambda: longest_start_ms)
        runner = ActionRunner(group, boottime_ms, results.append, monitor_of=lambda _tag: monitor)
        runner.use({TAG: kit})
        yield Application(server, kit, monitor, runner, results)


@pytest.mark.parametrize("behave", [RUNNING, raising(WorksInPart(TAG, "any", "degraded"))])
@pytest.mark.parametrize("reply", [response(500), response(404), response(200, "down")])
@on_loop
async def test_restart_fails_early_on_error_responses(reply: bytes, behave: Behaviour) -> None:
    async with application(behave, expect="ok") as app:
        app.server.reply = reply
        assert await app.run(Action.CHECK) == (Outcome.FAILED, True)
        assert await app.run(Action.RECOVER) == (Outcome.FAILED, True)
        assert "start timeout of 20ms" in app.results[-1].detail


@on_loop
async def test_restart_of_hung_application_fails_early_on_error_responses() -> None:
    async with application(timeout_ms=500) as app:
        app.server.reply = None
        assert await app.run(Action.CHECK) == (Outcome.FAILED, False)
        app.server.reply = response(500)
        assert await app.run(Action.RECOVER) == (Outcome.FAILED, True)


@pytest.mark.parametrize(("reply", "responds"), [(response(503), True), (CLOSED, False)])
@on_loop
async def test_restart_without_definite_error_gets_full_timeout(reply: bytes, responds: bool) -> None:
    async with application() as app:
        await app.run(Action.CHECK)
        app.server.reply = reply
        assert await app.run(Action.RECOVER, 200) == (Outcome.TIMED_OUT, responds)


@pytest.mark.parametrize(("behave", "reply"), [(CRASHED, response(500)), (RUNNING, CLOSED)])
@on_loop
async def test_start_after_crash_gets_full_timeout(behave: Behaviour, reply: bytes) -> None:
    async with application(behave) as app:
        app.server.reply = reply
        assert await app.run(Action.CHECK) == (Outcome.FAILED, False)
        app.kit.behave, app.server.reply = RUNNING, response(500)
        assert await app.run(Action.RECOVER, 200) == (Outcome.TIMED_OUT, True)


@on_loop
async def test_restore_fails_early_only_after_optional_move() -> None:
    async with application() as app:
        assert await app.run(Action.RESTORE, after_optional_move=True) == (Outcome.FAILED, True)
        assert await app.run(Action.RESTORE, 200) == (Outcome.TIMED_OUT, True)


@pytest.mark.parametrize(
    ("status", "longest_start_ms", "explicit_ms", "expected"),
    [
        (502, 0, None, "100ms"),
        (504, 30, None, "100ms"),
        (502, 80, None, "160ms"),
        (500, 80, None, "20ms"),
        (502, 80, 50, "50ms"),
    ],
)
@on_loop
async def test_move_gives_gateway_errors_time_to_warm_up(status, longest_start_ms, explicit_ms, expected):
    async with application(longest_start_ms=longest_start_ms, start_timeout_ms=explicit_ms) as app:
        app.server.reply = response(status)
        assert await app.run(Action.RESTORE, after_optional_move=True) == (Outcome.FAILED, True)
        assert f"start timeout of {expected}" in app.results[-1].detail


@on_loop
async def test_restart_gives_gateway_errors_no_time_to_warm_up() -> None:
    async with application(longest_start_ms=3_600_000) as app:
        app.server.reply = response(502)
        await app.run(Action.CHECK)
        assert await app.run(Action.RECOVER) == (Outcome.FAILED, True)
        assert "start timeout of 20ms" in app.results[-1].detail


@pytest.mark.parametrize("is_move", [True, False])
@on_loop
async def test_other_error_after_warm_up_has_its_own_timeout(monkeypatch, is_move) -> None:
    monkeypatch.setattr(health_checks, "DEFAULT_START_TIMEOUT_MS", 30_000)
    async with application(longest_start_ms=40_000) as app:
        loop, elapsed_s, probe = asyncio.get_running_loop(), 0.0, app.monitor.probe
        real_time, real_run, statuses = loop.time, probe.run, iter([502, 500, 502, 500, 200])

        async def run_for_ten_seconds() -> Check:
            nonlocal elapsed_s
            elapsed_s, app.server.reply = elapsed_s + 10, response(next(statuses))
            return await real_run()

        monkeypatch.setattr(loop, "time", lambda: real_time() + elapsed_s)
        monkeypatch.setattr(probe, "run", run_for_ten_seconds)
        result = await app.monitor.wait_until_passing(print, is_clean_start=True, is_move=is_move)
        assert (result == Check.ok()) is is_move


def test_only_recent_successful_starts_of_the_resource_count() -> None:
    def logged(took_ms, action=Action.RESTORE, outcome=Outcome.OK, tag=TAG):
        details = {"tag": tag, "action": action, "outcome": outcome, "took_ms": took_ms}
        return LoggedNotice(
            1, 0.0, "a", Notice(at=0, kind=Kind.ACTION_FINISHED, severity=Severity.INFO, **details)
        )

    ignored = [logged(900, Action.REMOVE), logged(900, outcome=Outcome.FAILED), logged(900, tag="other")]
    own = [logged(800), logged(40), *[logged(1)] * 4, *ignored]
    assert longest_recent_start_ms([own, []], TAG) == 40
    assert longest_recent_start_ms([[logged(70, Action.RECOVER)], own], TAG) == 70
    assert longest_recent_start_ms([ignored], TAG) == 0


@on_loop
async def test_explicit_start_timeout_replaces_action_timeout_for_any_failure() -> None:
    async with application(start_timeout_ms=1_200) as app:
        app.server.reply = CLOSED
        assert await app.run(Action.RESTORE, 1_000, most_ms=20_000) == (Outcome.FAILED, False)


@on_loop
async def test_failed_recover_script_reports_that_application_responds() -> None:
    async def behave(kit: FakeKit) -> Check:
        if kit.called[-1] == "recover":
            raise KitError(TAG, "recover", "exit code 1")
        return Check.ok()

    async with application(behave) as app:
        assert await app.run(Action.RECOVER) == (Outcome.FAILED, True)


@pytest.mark.parametrize("behave", [forever, raising(SystemExit(1)), returning(None)])
@on_loop
async def test_broken_kit_check_does_not_hide_failure(
    monkeypatch: pytest.MonkeyPatch, behave: Behaviour
) -> None:
    monkeypatch.setattr(actions, "DIAGNOSIS_TIMEOUT_S", 0.05)
    async with application(behave) as app:
        assert await app.run(Action.CHECK) == (Outcome.FAILED, False)


@on_loop
async def test_cancellation_interrupts_diagnosis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "DIAGNOSIS_TIMEOUT_S", 3_600)
    async with application(forever) as app:
        check = asyncio.create_task(app.run(Action.CHECK))
        await until(lambda: bool(app.kit.called))
        app.runner.cancel(ActionId(1))
        assert await check == (Outcome.FAILED, False)
        assert app.kit.cancelled == 1


@on_loop
async def test_start_reports_first_error_response_before_it_ends() -> None:
    async with application() as app:
        finished_at_report = []
        app.monitor._on_responding = lambda: finished_at_report.append(len(app.results))
        app.server.reply = response(503)
        await app.run(Action.RESTORE, 500)
        assert finished_at_report == [0]


@pytest.mark.parametrize("pids", [(), (os.getpid(),)], ids=["none", "alive"])
@on_loop
async def test_failed_check_reports_whether_processes_remain(pids: tuple[int, ...]) -> None:
    async with application(CRASHED) as app:
        app.kit.processes = lambda: pids
        await app.run(Action.CHECK)
        assert app.results[-1].runs is bool(pids)


@on_loop
async def test_results_report_earlier_action_that_cannot_be_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(actions, "CANCEL_TIMEOUT_S", 0.01)
    released = asyncio.Event()

    async def hang(kit: FakeKit) -> Check:
        while not released.is_set():
            with suppress(asyncio.CancelledError):
                await released.wait()
        return Check.ok()

    async with application(hang) as app:
        await app.run(Action.REMOVE, 20)
        app.kit.behave = RUNNING
        await app.run(Action.FORCE_REMOVE)
        released.set()
        await app.run(Action.REMOVE)
        assert [result.lingers for result in app.results] == [True, True, False]


@pytest.mark.parametrize(
    ("has_run", "limit_ms", "outcome"), [(True, 20_000, Outcome.FAILED), (False, 500, Outcome.TIMED_OUT)]
)
@on_loop
async def test_start_fails_early_only_if_application_ran_and_exited(has_run, limit_ms, outcome, monkeypatch):
    monkeypatch.setattr(start_watch, "CHECK_INTERVAL_S", 0.01)

    async def behave(kit: FakeKit) -> Check:
        return Check.ok() if has_run and len(kit.called) <= 2 else Check.failed("not running")

    async with application(behave) as app:
        app.server.reply = CLOSED
        assert await app.run(Action.RESTORE, limit_ms) == (outcome, False)


@pytest.mark.parametrize(
    ("reply", "start_timeout_ms", "is_limited"),
    [
        (CLOSED, None, False),
        (CLOSED, 1_000, True),
        (response(500), None, True),
        (response(503), None, False),
        (response(503), 1_000, True),
    ],
)
@on_loop
async def test_error_responses_and_start_timeout_exclude_overtime(
    reply, start_timeout_ms, is_limited
) -> None:
    async with application(start_timeout_ms=start_timeout_ms) as app:
        app.server.reply = reply
        await app.monitor.check_once()
        assert not actions._limits_start(app.monitor)
        app.monitor.is_awaited = True
        assert actions._limits_start(app.monitor) is is_limited
