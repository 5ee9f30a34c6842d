"""The modules, copied and ready; a test that can't have Terraform here is skipped, and says why."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.terraform import tool

# Its environment is large: CI and `make terraform` ask for it, `make test-lab` alone does without.
collect_ignore = [] if os.environ.get("KAGE_CHECKOV") else ["test_checkov.py"]


MAJORS = tool.majors()


@pytest.fixture(scope="package")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The terraform folder of a copy, initialised with the newest major version of the provider."""
    return prepared(tmp_path_factory, MAJORS[-1])


@pytest.fixture(scope="package", params=MAJORS, ids=lambda major: f"aws{major}")
def modules_of_each(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same with each major version that can be had, one after another."""
    if request.param == MAJORS[-1]:
        newest: Path = request.getfixturevalue("modules")
        return newest
    return prepared(tmp_path_factory, request.param)


def prepared(tmp_path_factory: pytest.TempPathFactory, major: str) -> Path:
    """A copy, in which the lab, the example and the modules with tests are initialised."""
    root = tool.copy_modules(tmp_path_factory.mktemp("terraform"))
    try:
        tool.initialise(root / "lab", major)
    except tool.NotHere as error:
        pytest.skip(str(error))
    for folder in (root / "examples/existing-vpc", *(each.parent for each in root.glob("modules/*/tests"))):
        tool.initialise_like(root / "lab", folder)
    return root


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say which major versions were to be had."""
    missing = [each for each in tool.MAJORS if each not in MAJORS]
    terminalreporter.write_line(
        f"Terraform's modules: with the AWS provider of major version {' and '.join(MAJORS)}"
        + (f"; NOT with {' and '.join(missing)}, which isn't here" if missing else "")
    )
