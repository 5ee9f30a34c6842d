"""A pytest plugin that runs the contract tests of `recovery_kits.testing` on a kit, without a test file.

    pytest --kage-kit our_kits:OurKit --kage-example example.toml

pytest loads this plugin in every environment where Kagemusha is installed, so it imports and runs nothing
unless these options are given.
"""

import pkgutil
from pathlib import Path
from types import ModuleType

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the `--kage-kit` and `--kage-example` options to pytest."""
    group = parser.getgroup("kagemusha")
    group.addoption(
        "--kage-kit", metavar="MODULE:CLASS", help="run the kit contract tests on this recovery kit"
    )
    group.addoption(
        "--kage-example",
        metavar="FILE",
        type=Path,
        help="TOML file that defines the resource to test, which is really started on this host "
        "(default: example.toml in the kit's directory)",
    )


@pytest.hookimpl(tryfirst=True)  # Run before pytest applies the -k filter.
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    """Add the contract tests for the kit named by `--kage-kit` to the collected tests."""
    name, example = map(session.config.getoption, ("kage_kit", "kage_example"))
    if name is None:
        if example is not None:
            raise pytest.UsageError("--kage-example requires --kage-kit MODULE:CLASS")
        return
    from recovery_kits.testing import contract_of  # noqa: PLC0415 (the import takes half a second)

    tests = ModuleType("contract")
    try:
        vars(tests)["TestContract"] = contract_of(pkgutil.resolve_name(name), example)
    except (ImportError, AttributeError, ValueError) as error:
        raise pytest.UsageError(f"--kage-kit {name}: {error}") from error
    module = pytest.Module.from_parent(session, path=Path(__file__), nodeid=name)
    module.obj = tests
    items += session.genitems(module)
