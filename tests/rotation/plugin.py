"""A pytest plugin that deselects the tests whose turn it is not on the day of `--rotation`."""

from collections import Counter
from dataclasses import dataclass
from datetime import date

import pytest

from tests.rotation.schedule import FAILED_FILE, LEFT_OUT_FILE, Schedule, find_part, name_for_rerun


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rotation", metavar="YYYY-MM-DD", help="the day to run, or `off` for all days")


def pytest_configure(config: pytest.Config) -> None:
    # Only the controlling process learns of a test that has crashed its worker.
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailureRecorder(config))


@pytest.hookimpl(trylast=True)  # Must run after `-m` has selected the suite.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that wait for another day, and record them for each file. Quick tests never wait."""
    if (day := config.getoption("rotation")) == "off":
        return
    schedule = Schedule.load(config.rootpath, date.fromisoformat(day))
    left_out = schedule.find_left_out(item.nodeid for item in items if not item.get_closest_marker("quick"))
    # Every worker collects the same tests, so only one of them records the result.
    if getattr(config, "workerinput", {}).get("workerid", "gw0") == "gw0":
        totals = Counter(item.nodeid.partition("::")[0] for item in items)
        counts = Counter((part.name, test_id.partition("::")[0]) for test_id, part in left_out.items())
        for (name, path), count in counts.items():
            _append(config, LEFT_OUT_FILE, f"{name}: {count} of {totals[path]} in {path}")
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in left_out])
    items[:] = [item for item in items if item.nodeid not in left_out]


@dataclass(eq=False)
class FailureRecorder:
    """Records each failed test that could rotate away."""

    config: pytest.Config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and (part := find_part(report.nodeid)):
            _append(self.config, FAILED_FILE, name_for_rerun(report.nodeid, part))


def _append(config: pytest.Config, name: str, line: str) -> None:
    path = config.rootpath / name
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        print(line, file=file)
