"""Fixtures with initialised copies of the Terraform modules. They skip a test if Terraform is unavailable."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.terraform import tool

# checkov's environment is large, so CI and `make terraform` enable its test, but `make test-lab` does not.
collect_ignore = [] if os.environ.get("KAGE_CHECKOV") else ["test_checkov.py"]


MAJORS = tool.majors()


@pytest.fixture(scope="session")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Provide a copy of terraform/ that is initialised with the newest AWS provider, which keeps running."""
    root = initialised_copy(tmp_path_factory, MAJORS[-1])
    with tool.share_provider(root / "lab"):
        yield root


@pytest.fixture(scope="package", params=MAJORS, ids=lambda major: f"aws{major}")
def modules_of_each(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an initialised copy of terraform/ for each available major version of the AWS provider."""
    if request.param == MAJORS[-1]:
        newest: Path = request.getfixturevalue("modules")
        return newest
    return initialised_copy(tmp_path_factory, request.param)


def initialised_copy(tmp_path_factory: pytest.TempPathFactory, major: str) -> Path:
    """Copy terraform/, and initialise the lab, the example and the modules that have tests."""
    root = tool.copy_modules(tmp_path_factory.mktemp("terraform"))
    try:
        tool.initialise(root / "lab", major)
    except tool.ToolUnavailableError as error:
        pytest.skip(str(error))
    for folder in (root / "examples/existing-vpc", *(tests.parent for tests in root.glob("modules/*/tests"))):
        tool.initialise_like(root / "lab", folder)
    return root


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report which major versions of the AWS provider were available."""
    missing = [major for major in tool.MAJORS if major not in MAJORS]
    terminalreporter.write_line(
        f"Terraform modules: tested with AWS provider major version {' and '.join(MAJORS)}"
        + (f"; NOT tested with {' and '.join(missing)} (not available)" if missing else "")
    )
