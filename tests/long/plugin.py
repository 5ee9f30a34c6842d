"""A pytest plugin that runs the tests of one slice that have not passed yet.

Invariants:
- A test counts as passed only if its setup, its call and its teardown have passed. A skipped test does not.
- Tests that share a module-scoped fixture may build on each other. They count only if all of them pass in
  one run, and are otherwise all repeated, unless their module is listed in `slices.INDEPENDENT`.
"""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.long import slices
from tests.long.progress import Progress

_PHASES = 3  # Setup, call and teardown.


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that names the slice and its record."""
    parser.addoption("--slice-record", type=Path, help="run the slice NAME, and record it in DIR/NAME.json")


def pytest_configure(config: pytest.Config) -> None:
    """Restrict the session to the slice."""
    config.pluginmanager.register(SliceRun(config.option.slice_record))


def group_tests(items: Iterable[pytest.Item]) -> list[list[str]]:
    """Return the ids of the tests in groups that must run together."""
    groups = defaultdict[str, list[str]](list)
    for item in items:
        assert isinstance(item, pytest.Function), item
        module = item.nodeid.partition("::")[0]
        fixtures = item._fixtureinfo.name2fixturedefs.values()
        shares = any(definitions[-1].scope in ("module", "class") for definitions in fixtures)
        groups[module if shares and module not in slices.INDEPENDENT else item.nodeid].append(item.nodeid)
    return list(groups.values())


class SliceRun:
    """The selection and the results of one pytest session."""

    def __init__(self, record: Path) -> None:
        self._record, self._progress = record, Progress()
        self._pending: dict[str, list[str]] = {}  # The group of each test that has to run.
        self._passed_phases = defaultdict[str, list[float]](list)
        self._collected_all = True

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """Skip the modules of other slices, because importing all of them takes half a minute."""
        module = collection_path.relative_to(config.rootpath).as_posix()
        if collection_path.is_file() and not slices.may_contain(self._record.stem, module):
            return True
        return None

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Note a module that failed to load or skipped itself, because its tests are then unknown."""
        self._collected_all &= report.passed

    @pytest.hookimpl(trylast=True)  # Must run after `-m` has selected the tests.
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Keep only the slice's tests that still have to run."""
        if not self._collected_all:
            items.clear()
            return
        own = [item for item in items if slices.find_slice(item.nodeid) == self._record.stem]
        earlier = Progress.load(self._record).passed
        for group in group_tests(own):
            if all(test in earlier for test in group):
                self._progress.passed |= {test: earlier[test] for test in group}
            else:
                self._pending |= dict.fromkeys(group, group)
        self._progress.total = len(own)
        self._progress.save(self._record)
        items[:] = [item for item in own if item.nodeid in self._pending]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a group once all of its tests have passed."""
        if not report.passed:
            return
        self._passed_phases[report.nodeid].append(report.duration)
        group = self._pending[report.nodeid]
        if all(len(self._passed_phases[test]) == _PHASES for test in group):
            self._progress.passed |= {test: round(sum(self._passed_phases[test]), 2) for test in group}
            self._progress.save(self._record)
