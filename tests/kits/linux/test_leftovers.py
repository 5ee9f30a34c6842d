"""Tests of the wait for processes that outlive a stop command."""

import asyncio
import itertools
import os
import time
from collections.abc import Callable
from dataclasses import replace

import pytest

from recovery_kits.contract import ALWAYS
from recovery_kits.linux import shutdown
from recovery_kits.linux.shutdown import ShutdownResult, follow_shutdown
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner

HOUR_S = 3_600


class ExpiringAuthority:
    """An authority that expires after it has been queried a number of times."""

    def __init__(self, queries: int) -> None:
        self._left = itertools.count(queries, -1)

    def ms_left(self) -> int:
        return next(self._left)


@pytest.fixture(autouse=True)
def _busy_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    work = itertools.count(step=HOUR_S)
    monkeypatch.setattr(shutdown, "_work", lambda _pids: next(work))


def warnings_after_wait(pids: Callable[[], list[int]], queries: int = 10**9) -> list[str]:
    """Wait for leftovers with a distant deadline, and return the warnings."""
    warnings = list[str]()
    own = replace(
        tools(ScriptedRunner()), authority=ExpiringAuthority(queries), report_forced_stop=warnings.append
    )
    asyncio.run(asyncio.wait_for(shutdown.wait_for_leftovers(pids, time.monotonic() + HOUR_S, own), 60))
    return warnings


def test_lost_lease_ends_wait_for_leftovers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown, "LEFTOVER_LIMIT_S", HOUR_S)
    monkeypatch.setattr(shutdown, "LEFTOVER_STALL_S", HOUR_S)
    assert len(warnings_after_wait(lambda: [os.getpid()], queries=5)) == 1


def test_busy_leftover_is_reported_after_its_own_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown, "LEFTOVER_LIMIT_S", 0.2)
    (warning,) = warnings_after_wait(lambda: [os.getpid()])
    assert f"left 1 of the resource's processes running, such as pid {os.getpid()}" in warning


def test_leftover_that_exits_causes_no_warning() -> None:
    scans = iter([[os.getpid()]] * 2)
    assert warnings_after_wait(lambda: next(scans, [])) == []


def test_progress_stops_counting_when_lease_is_lost() -> None:
    wait = shutdown.wait_for_shutdown(
        lambda: [os.getpid()], stall_s=0.05, limit_s=HOUR_S, authority=ExpiringAuthority(3)
    )
    assert not asyncio.run(asyncio.wait_for(wait, 60))


@pytest.mark.parametrize(("may_continue", "result"), [(True, "EXITED"), (False, "TIMED_OUT")])
def test_only_planned_shutdown_outlasts_its_limit(may_continue, result) -> None:
    exits = iter([False, False, True])
    shutdown = follow_shutdown(
        lambda _timeout_s: asyncio.sleep(0, next(exits)),
        lambda: asyncio.sleep(0, result=True),
        stall_s=600,
        limit_s=0,
        authority=ALWAYS,
        may_continue=lambda: may_continue,
    )
    assert asyncio.run(shutdown) is ShutdownResult[result]
