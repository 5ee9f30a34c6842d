"""Tests the programs that run on a Python other than the project's, which pyproject.toml lists for ruff.

ruff rejects syntax that is newer than a file's target version. It does not notice a pattern that has lost its
files, and it accepts some annotations that a Python before 3.14 fails to evaluate.
"""

import ast
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.support.capabilities import installed, needs

ROOT = Path(__file__).parents[1]
SYSTEM_PYTHON = "/usr/bin/python3"
PATTERNS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]
PROGRAMS = sorted({path for pattern in PATTERNS for path in ROOT.glob(pattern)})
COMPILE = """
import pathlib, sys
for name in sys.argv[1:]:
    compile(pathlib.Path(name).read_bytes(), name, "exec")
"""


def evaluates_annotations(source: str) -> bool:
    """Return whether the source has annotations, but lacks the import that defers them before Python 3.14."""
    nodes = list(ast.walk(ast.parse(source)))
    has_annotations = any(getattr(node, field, None) for node in nodes for field in ("annotation", "returns"))
    return has_annotations and "from __future__ import annotations" not in source.splitlines()


def test_every_pattern_matches_a_program() -> None:
    assert [pattern for pattern in PATTERNS if not any(ROOT.glob(pattern))] == []


@needs(installed(SYSTEM_PYTHON))
def test_system_python_compiles_every_program() -> None:
    argv = (SYSTEM_PYTHON, "-I", "-W", "error", "-c", COMPILE, *PROGRAMS)
    result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr


def test_every_program_defers_its_annotations() -> None:
    assert [path for path in PROGRAMS if evaluates_annotations(path.read_text())] == []


@pytest.mark.parametrize("source", ["def f(x: Later): ...", "def f() -> Later: ...", "x: Later = 1"])
def test_annotation_without_the_future_import_is_detected(source: str) -> None:
    assert evaluates_annotations(source)
    assert not evaluates_annotations(f"from __future__ import annotations\n{source}")
