"""Tests that the CI script runs every step even after a failure, and ends with a summary of the durations."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT
from tests.support.capabilities import ROOT, needs

MAKE = """#!/bin/sh
read -r line && exit 9 # there is no standard input
[ "$1" != audit ] || echo "$AUDIT_SAYS"
{ chrt --pid $$; cat /proc/self/autogroup; } >"build/$1.priority" 2>&1
[ "$1" != "$FAILS" ]
"""


def ci(tmp_path: Path, fails: str, audit_output: str = "") -> tuple[int, list[str]]:
    """Run CI with a stub `make` that fails only for the target `fails`. Return the exit code and the
    summary.
    """
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    for program in ("make", "micromamba"):
        (tmp_path / program).write_text(MAKE)
        (tmp_path / program).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILS": fails, "AUDIT_SAYS": audit_output}
    command = ["bash", tmp_path / ".ci/run"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout.partition("ci: duration of each step")[2].splitlines()[1:]


def test_every_step_is_run_and_timed(tmp_path: Path) -> None:
    code, summary = ci(tmp_path, "nothing")
    assert code == 0
    row = r" +\d+ s ( +\d+%){3}  (passed   make \S|total$)"
    assert [line for line in summary if not re.match(row, line)] == []
    run = {word for line in summary for word in line.split()}
    assert {"test", "test-slow", "test-cpu-bound", "test-lab", "simulate", "demo", "audit"} <= run


@needs(ROOT)  # The kernel limits how often other users may change the share of a session.
def test_background_steps_yield_to_other_sessions(tmp_path: Path) -> None:
    ci(tmp_path, "nothing")
    for target, is_idle in (("simulate", True), ("test-cpu-bound", True), ("test-lab", False)):
        priority = (tmp_path / f"build/{target}.priority").read_text()
        assert ("SCHED_IDLE" in priority) is is_idle
        assert ("nice 19" in priority) is (is_idle and Path("/proc/self/autogroup").exists())


def test_steps_without_network_access_are_reported_as_not_run(tmp_path: Path) -> None:
    code, summary = ci(tmp_path, "providers", audit_output="audit: NOT AUDITED")
    assert code == 0
    assert [line.split()[8] for line in summary if "not run" in line] == ["providers", "audit"]


@pytest.mark.parametrize("target", ["test", "simulate", "test-cpu-bound", "audit"])  # Only `test` runs alone.
def test_failed_step_fails_run_without_skipping_other_steps(tmp_path: Path, target: str) -> None:
    code, summary = ci(tmp_path, target)
    assert code == 1
    assert [line.split()[5:8] for line in summary if "FAILED" in line] == [["FAILED", "make", target]]
    assert len(summary) > 5


def test_summary_repeats_location_and_cause_of_failed_test(tmp_path: Path) -> None:
    """The failure must be visible even if only the end of the output is kept."""
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    (tmp_path / "test_sum.py").write_text("def test_sum():\n    assert 1 + 1 == 3\n")
    testing = f"PYTHONPATH={PROJECT} {sys.executable} -m pytest -p tests.conftest test_sum.py"
    (tmp_path / "make").write_text(f'#!/bin/sh\n[ "$1" != test ] || {testing} >/dev/null\n')
    (tmp_path / "make").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = ["bash", tmp_path / ".ci/run"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (
        "tests that failed\ntest_sum.py::test_sum, line 2\n    AssertionError: assert (1 + 1) == 3\n"
        in done.stdout
    )
