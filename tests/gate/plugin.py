"""A pytest plugin that appends the result of each test to the gate's journal, in CI and in the gate itself.

Invariants:
- A test has passed only if its setup, its call and its teardown have passed. A skipped test has not.
- A result names the inputs as they were before the tests were imported.
"""

import json
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

from tests.changed.selection import SelectionError, is_test
from tests.gate.inputs import Inputs
from tests.gate.record import Result, append_result
from tests.support.suites import SUITES

_PHASES = 3  # Setup, call and teardown.


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--gate-list", type=Path, help="describe the collected tests in this file")
    parser.addoption("--gate-select", type=Path, help="run only the tests that this file lists")
    parser.addoption("--gate-kernel", default="", help="the guests' kernel, unless it is the default")


def pytest_configure(config: pytest.Config) -> None:
    # Only the controlling process learns of a test that has crashed its worker.
    if not hasattr(config, "workerinput") and not config.option.collectonly:
        with suppress(SelectionError):  # Without git, the inputs are unknown, so no pass counts.
            config.pluginmanager.register(Recorder(config.rootpath, config.option.gate_kernel))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Fail a module that skips itself while the gate lists the tests, because its tests are then unknown."""
    report = yield
    if report.skipped and collector.config.option.gate_list:
        report.outcome, report.longrepr = "failed", str(report.longrepr)
    return report


@pytest.hookimpl(trylast=True)  # Must run after the tests have been assigned to their suites.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if path := config.option.gate_list:
        path.write_text(json.dumps(list(map(_describe, items))))
    if path := config.option.gate_select:
        selected = set(json.loads(path.read_text()))
        items[:] = [item for item in items if item.nodeid in selected]


def _describe(item: pytest.Item) -> dict[str, object]:
    """Return the fields of a `Case`."""
    assert isinstance(item, pytest.Function), item
    fixtures = item._fixtureinfo.name2fixturedefs.values()
    return {
        "id": item.nodeid,
        "suite": next(filter(item.get_closest_marker, reversed(SUITES))),
        "is_exhaustive": bool(item.get_closest_marker("exhaustive")),
        "shares_fixture": any(definitions[-1].scope in ("module", "class") for definitions in fixtures),
    }


class Recorder:
    """Writes the results of one pytest session to the journal."""

    def __init__(self, root: Path, kernel: str) -> None:
        inputs = Inputs(root)
        self._root = root
        self._kernel = kernel
        self._digests = {path: inputs.digest(path) for path in filter(is_test, inputs.files)}
        self._phases = defaultdict[str, list[pytest.TestReport]](list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a failure at once, and a pass after the test's teardown."""
        self._phases[report.nodeid].append(report)
        phases = self._phases.pop(report.nodeid) if report.when == "teardown" else []
        passed = len(phases) >= _PHASES and all(phase.passed for phase in phases)
        if (passed or report.failed) and (digest := self._digests.get(report.nodeid.partition("::")[0])):
            seconds = round(sum(phase.duration for phase in phases), 3)
            append_result(self._root, Result(digest, self._kernel, report.nodeid, passed, seconds))
