"""Tests the selection and the runner of `make test-changed`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.changed.__main__ import commands, describe
from tests.changed.selection import (
    OWNERS,
    READERS,
    Selection,
    SourceTree,
    changed_files,
    default_base,
    select,
)
from tests.support.capabilities import needs, program

PROJECT = Path(__file__).parents[2]
SOURCES = {
    "agent/api/server.py": "",
    "recovery_kits/aws/retry.py": "",
    "recovery_kits/ebs/__init__.py": "from recovery_kits.ebs.kit import EbsKit",
    "recovery_kits/ebs/kit.py": "from recovery_kits.aws import (\n    retry,  # A comment.\n)",
    "recovery_kits/ip/__init__.py": "from recovery_kits.ip.kit import IpKit",
    "recovery_kits/ip/kit.py": "",
    "tests/api/test_routes.py": "from tests.support.agent import start",
    "tests/cli/conftest.py": "from tests.support.agent import start",
    "tests/cli/show/test_status.py": "",
    "tests/cli/test_serve.py": "def test_serve():\n    import agent.api.server",
    "tests/config/good.toml": "",
    "tests/config/test_load.py": "from recovery_kits.ip import IpKit\ndef unfinished(",
    "tests/kits/attachment/conftest.py": "from tests.kits.attachment.volume import Volume",
    "tests/kits/attachment/test_attach.py": "",
    "tests/kits/attachment/volume.py": "from recovery_kits.ebs import EbsKit",
    "tests/kits/conftest.py": "from recovery_kits.aws import retry",
    "tests/kits/ip/test_ip.py": "",
    "tests/kits/test_contract.py": "",
    "tests/support/agent.py": "from tests.support.ports import free_port\nimport recovery_kits.ip",
    "tests/support/ports.py": "",
}


def write(root: Path, files: dict[str, str]) -> Path:
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return root


def stems(paths: set[str]) -> str:
    return " ".join(sorted(Path(path).stem.removeprefix("test_") for path in paths))


@pytest.mark.parametrize(
    ("changed", "own", "related"),
    [
        ("recovery_kits/ip/kit.py", "ip", "load"),
        ("recovery_kits/ip/deleted.py", "ip", ""),
        ("recovery_kits/ip/example.toml", "ip", "load"),
        ("recovery_kits/ip/README.md", "", ""),
        ("recovery_kits/ebs/kit.py", "attach", ""),
        ("recovery_kits/aws/retry.py", "attach", ""),
        ("agent/api/server.py", "routes", "serve"),
        ("agent/cli/show/templates/status.txt", "status", ""),
        ("tests/api/test_routes.py", "routes", ""),
        ("tests/api/test_deleted.py", "", ""),
        ("tests/config/good.toml", "", "load"),
        ("tests/support/ports.py", "", "routes serve status"),
        ("tests/kits/conftest.py", "", "attach contract ip"),
        ("pyproject.toml", "", "attach contract ip load routes serve status"),
    ],
)
def test_changed_file_selects_nearest_tests(tmp_path: Path, changed: str, own: str, related: str) -> None:
    selection = select(write(tmp_path, SOURCES), [changed])
    assert (stems(selection.own), stems(selection.related)) == (own, related)
    assert selection.unmatched == ([] if own or related else [changed])


def test_types_are_checked_only_if_typed_code_changed(tmp_path: Path) -> None:
    assert select(tmp_path, ["agent/api/server.py", "README.md"]).types
    assert not select(tmp_path, ["tests/api/test_routes.py", "recovery_kits/ip/README.md"]).types


@pytest.mark.slow
def test_every_kit_has_own_tests_and_every_listed_test_exists() -> None:
    tree = SourceTree(PROJECT)
    assert [prefix for prefix in OWNERS | READERS if not tree.tests_below(prefix)] == []
    kits = [f"recovery_kits/{file.parent.name}/kit.py" for file in PROJECT.glob("recovery_kits/*/README.md")]
    assert len(kits) > 20
    assert [kit for kit in kits if not tree.tests_of(kit)[0]] == []


def test_clusters_run_separately_and_guests_are_only_named() -> None:
    selection = Selection(
        own={"tests/lab/test_nfs.py", "tests/cluster/test_a.py"}, related={"tests/test_b.py"}
    )
    files = {name: [each for each in argv if each.endswith(".py")] for name, argv in commands(selection)}
    assert files["tests"] == ["tests/test_b.py"]
    assert files["cluster tests"] == ["--with-slow=tests/cluster/test_a.py", "tests/cluster/test_a.py"]
    assert [line for line in describe(selection) if "test_nfs" in line and "make test-lab" in line]


def git(root: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True, timeout=60)


def commit(root: Path, files: dict[str, str]) -> None:
    git(write(root, files), "add", ".")
    git(root, "commit", "--message", "Change")


def run_changed(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    argv = (sys.executable, "-m", "tests.changed", *arguments)
    env = os.environ | {"PYTHONPATH": str(PROJECT)}
    return subprocess.run(argv, cwd=root, env=env, capture_output=True, text=True, timeout=300, check=False)


@needs(program("git"))
def test_changes_are_those_of_the_branch_and_of_the_work_tree(tmp_path: Path) -> None:
    git(tmp_path, "init", "--initial-branch", "main")
    commit(tmp_path, {".gitignore": "ignored", "edited": "", "old": "text", "same": ""})
    git(tmp_path, "branch", "topic")
    commit(tmp_path, {"only on main": ""})
    git(tmp_path, "switch", "topic")
    commit(tmp_path, {"committed": ""})
    git(tmp_path, "mv", "old", "new")
    write(tmp_path, {"edited": "text", "ignored": "", "追加 file": ""})
    assert default_base(tmp_path) == "main"
    assert changed_files(tmp_path, "main") == ["committed", "edited", "new", "old", "追加 file"]


@needs(program("git"))
def test_unknown_base_is_rejected_with_remedy(tmp_path: Path) -> None:
    git(tmp_path, "init")
    done = run_changed(tmp_path, "--base", "nowhere")
    assert done.returncode == 2
    assert "nowhere" in done.stderr
    assert "set BASE" in done.stderr


SUITES = """import pytest


@pytest.mark.parametrize(
    "suite", [pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("quick", "slow", "long")]
)
def test_fails(suite):
    pytest.fail(suite)
"""


@pytest.mark.slow
@needs(program("git"))
def test_run_fails_with_quick_tests_and_own_slow_tests(tmp_path: Path) -> None:
    git(tmp_path, "init", "--initial-branch", "main")
    settings = {"ruff.toml": "line-length = 110", "pytest.ini": "[pytest]\naddopts = --import-mode=importlib"}
    commit(tmp_path, settings | {f"tests/{name}/test_{name}.py": SUITES for name in ("related", "other")})
    done = run_changed(write(tmp_path, {"tests/own/test_own.py": SUITES, "tests/related/data.txt": ""}))
    failed = [line.split()[1] for line in done.stdout.splitlines() if line.startswith("FAILED")]
    assert sorted(failed) == [
        "tests/own/test_own.py::test_fails[quick]",
        "tests/own/test_own.py::test_fails[slow]",
        "tests/related/test_related.py::test_fails[quick]",
    ]
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "Failed: tests")
