"""A pytest plugin that keeps the quick tests, and the slow tests of the files that `--with-slow` names."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--with-slow", action="append", default=[], help="also run this file's slow tests")


@pytest.hookimpl(trylast=True)  # Must run after the tests have been assigned to their suites.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    with_slow = {config.rootpath / path for path in config.getoption("with_slow")}

    def is_wanted(item: pytest.Item) -> bool:
        suites = ("quick", "slow") if item.path in with_slow else ("quick",)
        return any(map(item.get_closest_marker, suites))

    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)
