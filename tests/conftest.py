"""What every test may rest on."""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.support import reset_guard, suites
from tests.support.logs import LOGS, cause, pressure

PR_SET_DUMPABLE = 4  # linux/prctl.h

# A shell starts what runs in its background with Ctrl-C ignored, and children inherit that: those of the
# tests that send it would never end.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Where the environment keeps Python from writing compiled files, each of the hundreds of agents, verbs and
# servers that the tests start would compile its modules again, and so would each worker these tests.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
os.environ.pop("PYTHONUNBUFFERED", None)  # it would hide that a program doesn't flush its output

reset_guard.cover()  # before any test, and whatever a test gets wrong


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """What modules and tests are made of stays: looking for garbage among it took a fifth of this time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Assign each test to its suite."""
    suites.assign(items)


def pytest_collection_finish() -> None:
    """Thousands of tests stay in memory: each full collection of garbage would look at them all.

    Servers and clients in this process stand still meanwhile, for half a second; some have a limit of one.
    """
    gc.collect()
    gc.freeze()


def pytest_runtest_call() -> None:
    """Whoever loads a key forbids core dumps, and so hides this process's /proc from its user, for good."""
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Where nothing may be left out (CI), a test that was skipped is one that failed."""
    skipped = len(terminalreporter.stats.get("skipped", ()))
    if skipped and os.environ.get("KAGE_NO_SKIPS"):
        terminalreporter.write_line(f"{skipped} tests were skipped, and KAGE_NO_SKIPS is set", red=True)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """The exit code that goes with it."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and os.environ.get("KAGE_NO_SKIPS") and reporter.stats.get("skipped"):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[Any]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show a failed test's logs with it, and note its cause in the file KAGE_FAILURES."""
    report = yield
    if report.failed:
        if call.excinfo is not None and (failures := os.environ.get("KAGE_FAILURES")):
            with Path(failures).open("a") as file:
                file.write(cause(item, call.excinfo))
        for node in item.listchain():
            if LOGS in node.stash:
                report.sections.append(("the machines' logs", node.stash[LOGS]()))
                report.sections.append(("what this machine's processes waited for", pressure()))
    return report
