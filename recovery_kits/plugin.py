"""pytest's options for the tests of `recovery_kits.testing`, so that a kit needs no file of tests for them.

    pytest --kage-kit our_kits:OurKit --kage-example example.toml

Every pytest beside Kagemusha loads this, so without these options it imports and does nothing.
"""

from __future__ import annotations

import pkgutil
from pathlib import Path
from types import ModuleType

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """The two options."""
    group = parser.getgroup("kagemusha")
    group.addoption("--kage-kit", metavar="MODULE:CLASS", help="test that this kit keeps the contract")
    group.addoption(
        "--kage-example",
        metavar="FILE",
        type=Path,
        help="its resource, which is really started on this machine; default: example.toml beside the kit",
    )


@pytest.hookimpl(tryfirst=True)  # before -k chooses among them
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    """Add the contract's tests of that kit."""
    name, example = map(session.config.getoption, ("kage_kit", "kage_example"))
    if name is None:
        if example is not None:
            raise pytest.UsageError("--kage-example needs --kage-kit MODULE:CLASS")
        return
    from recovery_kits.testing import contract_of  # noqa: PLC0415 (it takes half a second)

    tests = ModuleType("contract")
    try:
        vars(tests)["TestContract"] = contract_of(pkgutil.resolve_name(name), example)
    except (ImportError, AttributeError, ValueError) as problem:
        raise pytest.UsageError(f"--kage-kit {name}: {problem}") from problem
    module = pytest.Module.from_parent(session, path=Path(__file__), nodeid=name)
    module.obj = tests
    items += session.genitems(module)
