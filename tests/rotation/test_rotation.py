"""Tests that the rotation of CI delays the expensive tests by at most two days, and loses none."""

import os
import subprocess
import sys
from collections import Counter
from datetime import date, timedelta
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT
from tests.rotation import schedule
from tests.rotation.schedule import PARTS, PERIOD_DAYS, Schedule, find_part, name_for_rerun

DAYS = [date(2027, 12, 30) + timedelta(days) for days in range(PERIOD_DAYS)]  # These cross a new year.
MIRROR = [f"tests/lab/test_mirror_{name}.py::test_{step}" for name in "abcd" for step in ("first", "second")]
MATRIX = [f"tests/aws_faults/test_a.py::test_fault[case{number}]" for number in range(7)]
TERRAFORM = ["tests/terraform/test_a.py::test_plan", "tests/terraform/test_b.py::test_plan[a]"]
ANSIBLE = ["tests/ansible/test_playbooks.py::test_install"]
LAB = ["tests/lab/test_uml.py::test_isolation"]
ROTATING = [*MIRROR, *MATRIX, *TERRAFORM, *ANSIBLE, *LAB]


def count_runs(reruns=()) -> Counter[str]:
    """Return the number of days in a period on which each test of `ROTATING` runs."""
    waiting = [Schedule(day, frozenset(reruns)).find_left_out(ROTATING) for day in DAYS]
    return Counter(test for left_out in waiting for test in ROTATING if test not in left_out)


def daily(runs: Counter[str]) -> list[str]:
    return [test for test in ROTATING if runs[test] == PERIOD_DAYS]


def test_each_rotating_test_and_step_runs_once_in_a_period():
    assert count_runs() == Counter(ROTATING)
    for step in (part for part in PARTS if not part.tests):
        assert sum(Schedule(day).runs_whole(step) for day in DAYS) == 1


@pytest.mark.parametrize("day", DAYS, ids=str)
def test_every_day_has_whole_files_of_the_mirror_and_cases_of_each_matrix(day):
    left_out = Schedule(day).find_left_out(ROTATING)
    files = Counter(test.partition("::")[0] for test in MIRROR if test not in left_out)
    assert set(files.values()) == {2}
    assert len(set(MATRIX) - left_out.keys()) in {2, 3}


def test_function_with_few_cases_is_no_matrix():
    assert [Schedule(day).find_left_out(MATRIX[:2]) for day in DAYS] == [{}] * PERIOD_DAYS


@pytest.mark.parametrize(
    "path",
    [
        "tests/cluster/failover/test_guardian.py",
        "tests/cluster/failover/test_quorum.py",
        "tests/console/test_secrets.py",
        "tests/core/authority/test_arbiter.py",
        "tests/fencing/test_ec2.py",
        "tests/lab/test_data_path.py",
        "tests/lab/test_quickstart.py",  # Its nodes have a real watchdog.
        "tests/simulation/test_outage.py",
        "tests/simulation/test_without_quorum.py",
        "tests/systemd/test_follow.py",
        "tests/systemd/test_protect_application.py",
    ],
)
def test_quorum_fencing_secrets_and_data_path_never_rotate(path):
    assert (PROJECT / path).exists()
    assert find_part(f"{path}::test_any[case]") is None


@pytest.mark.parametrize(
    ("failed", "expected"), [(MIRROR[1], MIRROR[:2]), (MATRIX[3], MATRIX), (TERRAFORM[1], TERRAFORM)]
)
def test_failed_test_runs_daily_with_the_tests_that_it_may_need(failed, expected):
    runs = count_runs(reruns=[name_for_rerun(failed, find_part(failed))])
    assert daily(runs) == expected
    assert runs.keys() == set(ROTATING)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (MIRROR[1], MIRROR[:2]),
        (MATRIX[3], MATRIX),
        ("tests/aws_faults/test_a.py", MATRIX),
        ("tests/terraform/test_b.py", TERRAFORM),
    ],
)
def test_rerun_may_name_a_case_a_function_or_a_file(line, expected):
    assert daily(count_runs(reruns=[line])) == expected


def test_every_rerun_names_a_part_or_an_existing_file():
    names = Schedule.load(PROJECT, DAYS[0]).reruns - {part.name for part in PARTS}
    assert [name for name in names if not (PROJECT / name.partition("::")[0]).is_file()] == []


def test_comments_and_blank_lines_are_no_reruns(tmp_path: Path):
    (tmp_path / ".ci").mkdir()
    (tmp_path / schedule.RERUN_FILE).write_bytes(b"# A comment.\r\n\r\n mysql\r\n")
    assert Schedule.load(tmp_path, DAYS[0]).reruns == {"mysql"}


def test_every_pattern_matches_a_file():
    tops = {pattern.partition("/")[0] for part in PARTS for pattern in part.tests}
    files = [
        os.path.relpath(Path(directory, name), PROJECT)
        for top in tops
        for directory, _, names in os.walk(PROJECT / top)
        for name in names
    ]
    patterns = {pattern.removeprefix("!") for part in PARTS for pattern in part.tests}
    assert [pattern for pattern in patterns if not any(fnmatch(file, pattern) for file in files)] == []


SAMPLE = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("case", range(6))
def test_matrix(case):
    assert False

@pytest.mark.quick
@pytest.mark.parametrize("case", range(6))
def test_quick(case):
    pass
"""
SAMPLE_PATH = "tests/aws_faults/test_sample.py"


def create_project(root: Path, tests: str) -> None:
    files = {SAMPLE_PATH: tests, schedule.RERUN_FILE: "", "pytest.ini": ""}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def run_pytest(root: Path, day: date | str, workers: str) -> str:
    options = ("-p", "tests.rotation.plugin", f"--rotation={day}", "--numprocesses", workers)
    argv = (sys.executable, "-P", "-m", "pytest", *options, SAMPLE_PATH)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(PROJECT)}
    return subprocess.run(
        argv, cwd=root, env=environment, capture_output=True, text=True, timeout=120, check=False
    ).stdout


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "2"])
def test_pytest_records_what_it_leaves_out_and_reruns_what_has_failed(tmp_path: Path, workers: str):
    create_project(tmp_path, SAMPLE)
    assert "2 failed, 6 passed" in run_pytest(tmp_path, DAYS[0], workers)
    assert (tmp_path / schedule.LEFT_OUT_FILE).read_text() == f"matrices: 4 of 12 in {SAMPLE_PATH}\n"
    (tmp_path / schedule.FAILED_FILE).rename(tmp_path / schedule.RERUN_FILE)
    assert "6 failed, 6 passed" in run_pytest(tmp_path, DAYS[1], workers)


@pytest.mark.slow
def test_run_without_rotation_records_a_test_that_crashes_its_worker(tmp_path: Path):
    create_project(tmp_path, "import os\n\ndef test_crash():\n    os._exit(1)\n")
    assert "1 failed" in run_pytest(tmp_path, "off", "1")
    assert (tmp_path / schedule.FAILED_FILE).read_text() == f"{SAMPLE_PATH}::test_crash\n"
