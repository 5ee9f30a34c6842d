"""CI runs every part, whatever became of the ones before, and its last lines say what each took."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT

MAKE = """#!/bin/sh
read -r line && exit 9 # there is no standard input
[ "$1" != audit ] || echo "$AUDIT_SAYS"
[ "$1" != "$FAILS" ]
"""


def ci(tmp_path: Path, fails: str, audit_says: str = "") -> tuple[int, list[str]]:
    """Its exit code and what it said at the end, with a make that does nothing and fails for one target."""
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    for program in ("make", "micromamba"):
        (tmp_path / program).write_text(MAKE)
        (tmp_path / program).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILS": fails, "AUDIT_SAYS": audit_says}
    command = ["bash", tmp_path / ".ci/run"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout.partition("ci: what each part took\n")[2].splitlines()


def test_every_part_is_run_and_timed(tmp_path: Path) -> None:
    code, summary = ci(tmp_path, "nothing")
    assert code == 0
    assert [line for line in summary if not re.match(r" +\d+ s  (passed   make \S|in all$)", line)] == []
    run = {word for line in summary for word in line[18:].split()}
    assert {"test", "test-slow", "test-lab", "simulate", "demo", "audit"} <= run


def test_what_is_out_of_reach_fails_nothing_and_isnt_said_to_have_passed(tmp_path: Path) -> None:
    code, summary = ci(tmp_path, "providers", audit_says="audit: NOT AUDITED")
    assert code == 0
    assert [line[18:].split()[1] for line in summary if "not run" in line] == ["providers", "audit"]


@pytest.mark.parametrize("target", ["test", "simulate", "audit"])  # the second runs beside the others
def test_one_part_that_fails_fails_all_and_stops_none(tmp_path: Path, target: str) -> None:
    code, summary = ci(tmp_path, target)
    assert code == 1
    assert [line[9:].split()[:3] for line in summary if "FAILED" in line] == [["FAILED", "make", target]]
    assert len(summary) > 5


def test_the_line_and_the_cause_of_a_failed_test_are_repeated_at_the_end(tmp_path: Path) -> None:
    """Whoever keeps only the end of the output has them."""
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    (tmp_path / "test_sum.py").write_text("def test_sum():\n    assert 1 + 1 == 3\n")
    testing = f"PYTHONPATH={PROJECT} {sys.executable} -m pytest -p tests.conftest test_sum.py"
    (tmp_path / "make").write_text(f'#!/bin/sh\n[ "$1" != test ] || {testing} >/dev/null\n')
    (tmp_path / "make").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = ["bash", tmp_path / ".ci/run"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (
        "tests failed\ntest_sum.py::test_sum, line 2\n    AssertionError: assert (1 + 1) == 3\n"
        in done.stdout
    )
