"""Every module path of a release still imports, and so does every class that has been renamed since."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest

from agent._moved import MODULES, NAMES
from tests.released.checkout import RELEASED, ROOT, checkout

# Internal modules whose content was spread over several others.
WITHOUT_SUCCESSOR = {
    *(f"agent.core.{name}" for name in ("commands", "endings", "mind", "verbs")),
    "agent.notify.words",
    "recovery_kits.ebs.advice",
    "recovery_kits.eni.advice",
}


@pytest.mark.parametrize("commit", RELEASED)
def test_every_released_module_imports(commit: str) -> None:
    root = checkout(commit)
    paths = (path for package in ("agent", "recovery_kits") for path in (root / package).rglob("*.py"))
    names = {
        ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__") for path in paths
    }
    missing = set()
    for name in sorted(name for name in names if not name.endswith("__main__")):
        try:
            import_module(name)
        except ModuleNotFoundError:
            missing.add(name)
    assert missing <= WITHOUT_SUCCESSOR


def test_former_and_current_paths_are_one_module() -> None:
    for former, current in MODULES.items():
        assert import_module(former) is import_module(current)
        assert import_module(current).__spec__.name == current


def test_no_former_path_is_used_for_another_module() -> None:
    paths = [ROOT.joinpath(*former.split(".")) for former in MODULES]
    assert [
        path for path in paths if path.with_suffix(".py").exists() or (path / "__init__.py").exists()
    ] == []


def test_former_names_resolve_and_unknown_names_do_not() -> None:
    for name, renamed in NAMES.items():
        module = import_module(name)
        for former, current in renamed.items():
            assert former not in vars(module)
            assert getattr(module, former).__name__ == current.rpartition(":")[2]
        assert not hasattr(module, "NoSuchName")


@pytest.mark.parametrize(
    "statement",
    [
        "from agent.runtime.colleagues import Colleagues",
        "from agent.runtime import colleagues; colleagues.Colleagues",
        "import agent.runtime.pools.wire; agent.runtime.pools.wire.Book",
        "from recovery_kits.mirror.place import Place",
    ],
)
def test_former_import_works_as_the_first_import_of_a_program(statement: str) -> None:
    done = subprocess.run([sys.executable, "-c", statement], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
