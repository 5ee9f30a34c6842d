"""Tests that the slices run every long test exactly once, and that an interrupted slice resumes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.batches import batches
from tests.long import slices
from tests.long.progress import digest_sources
from tests.long.slices import ENVIRONMENT, INDEPENDENT, MARKERS, SLICES, find_slice, matches
from tests.machines.machine import PROJECT

pytestmark = pytest.mark.slow

# Collects the project's long tests once, and lets the plugin select each slice from them.
COLLECT = """
import json, pathlib, sys, pytest
from tests.long import plugin, slices
directory = pathlib.Path(sys.argv[1])
class Selections:
    def pytest_collection_finish(self, session):
        selected = {}
        for name in slices.SLICES:
            items = list(session.items)
            plugin.SliceRun(directory / f"{name}.json").pytest_collection_modifyitems(items)
            selected[name] = [item.nodeid for item in items]
        tests = [item.nodeid for item in session.items]
        (directory / "result").write_text(json.dumps([tests, plugin.group_tests(session.items), selected]))
sys.exit(pytest.main(["--collect-only", "-qq", "-m", sys.argv[2]], [Selections()]))
"""
# Each step logs its name. The step that $AT names also executes $FAULT.
SAMPLE = """
import os, signal, pytest
pytestmark = pytest.mark.long
def step(name):
    with open("steps", "a") as log:
        print(name, file=log)
    if name == os.environ["AT"]:
        exec(os.environ["FAULT"])
@pytest.fixture(scope="module")
def shared():
    yield
    step("teardown")
def test_a(): step("a")
def test_b(): step("b")
def test_c(shared): step("c")
def test_d(shared): step("d")
"""
CTRL_C, KILL = "os.killpg(0, signal.SIGINT)", "os.killpg(0, signal.SIGKILL)"


def test_slices_cover_every_long_test_exactly_once(tmp_path: Path) -> None:
    argv = (sys.executable, "-c", COLLECT, str(tmp_path), MARKERS)
    subprocess.run(argv, cwd=PROJECT, env=os.environ | ENVIRONMENT, timeout=500, check=True)
    tests, groups, selected = json.loads((tmp_path / "result").read_text())
    assert sorted(test for name in SLICES for test in selected[name]) == sorted(set(tests))
    assert [group for group in groups if len(set(map(find_slice, group))) > 1] == []
    for name, patterns in SLICES.items():
        for pattern in patterns:
            assert any(matches(test, pattern) for test in selected[name]), f"{name}: {pattern} is unused"
        assert all(slices.may_contain(name, test.partition("::")[0]) for test in selected[name])
    assert set(INDEPENDENT) <= {test.partition("::")[0] for test in tests}


def test_slice_selects_its_guests_unless_the_caller_does(monkeypatch: pytest.MonkeyPatch) -> None:
    def select(name):
        environment = slices.build_environment(name)
        return environment["KAGE_GUESTS"], environment.get("KAGE_UML")

    assert {*slices.ON_EC2_KERNEL, *slices.ON_STABLE_UML} <= SLICES.keys()
    monkeypatch.delenv("KAGE_GUESTS", raising=False)
    monkeypatch.delenv("KAGE_UML", raising=False)
    assert select("md") == ("emulated", None)
    assert select("mirror-other") == ("uml", "bookworm")
    assert select("three-nodes") == ("uml", None)
    monkeypatch.setenv("KAGE_GUESTS", "emulated")
    assert select("three-nodes") == ("emulated", None)


@pytest.mark.parametrize("cuts", [1, 10, 11, 50])
def test_batches_contain_every_cut_exactly_once(cuts: int) -> None:
    assert [number for batch in batches(cuts) for number in batch] == list(range(cuts))


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Provide a git checkout whose only tests are those of SAMPLE, in the slice `kits`."""
    (tmp_path / "kits").mkdir()
    (tmp_path / "kits/test_sample.py").write_text(SAMPLE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n long\n exhaustive\n")
    (tmp_path / ".gitignore").write_text("build\nsteps\n__pycache__\n")
    subprocess.run(("git", "init", "--quiet"), cwd=tmp_path, timeout=60, check=True)
    return tmp_path


def run(checkout: Path, *arguments: str, at: str = "", fault: str = "") -> tuple[bool, str]:
    """Start the runner in its own process group, and return whether it succeeded and which steps ran."""
    (checkout / "steps").write_text("")
    env = {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "AT": at, "FAULT": fault}
    argv = (sys.executable, "-m", "tests.long", *arguments)
    done = subprocess.run(
        argv, cwd=checkout, env=os.environ | env, start_new_session=True, timeout=120, check=False
    )
    return done.returncode == 0, " ".join((checkout / "steps").read_text().split())


@pytest.mark.parametrize(
    ("at", "fault", "repeated"),
    [
        ("b", CTRL_C, "b c d teardown"),
        ("d", KILL, "c d teardown"),
        ("b", "assert False", "b"),
        ("b", "pytest.skip()", "b"),
        ("teardown", "assert False", "c d teardown"),
    ],
)
def test_second_run_repeats_only_groups_that_did_not_pass(
    checkout: Path, at: str, fault: str, repeated: str
) -> None:
    assert not run(checkout, "kits", at=at, fault=fault)[0]
    assert run(checkout, "kits") == (True, repeated)
    assert run(checkout, "kits") == (True, "")


@pytest.mark.parametrize(("fault", "continues"), [(CTRL_C, False), ("assert False", True)])
def test_next_slice_runs_after_failure_but_not_after_interrupt(
    checkout: Path, fault: str, continues: bool
) -> None:
    (checkout / "test_next.py").write_text(SAMPLE.replace('step("a")', 'step("next")'))
    succeeded, steps = run(checkout, "kits", "other", at="a", fault=fault)
    assert not succeeded
    assert ("next" in steps) == continues


def test_changed_source_starts_new_run_unless_earlier_run_is_named(checkout: Path) -> None:
    assert run(checkout, "kits") == (True, "a b c d teardown")
    earlier = digest_sources(checkout)
    (checkout / "kits/test_sample.py").write_text(SAMPLE + "\n")
    assert run(checkout, "kits", "--run", earlier) == (True, "")
    assert run(checkout, "kits") == (True, "a b c d teardown")


@pytest.mark.parametrize("code", ["import absent", "import pytest; pytest.importorskip('absent')"])
def test_slice_does_not_pass_if_its_tests_cannot_be_collected(checkout: Path, code: str) -> None:
    (checkout / "kits/test_sample.py").write_text(code)
    assert run(checkout, "kits") == (False, "")


def test_slice_does_not_import_the_modules_of_other_slices(checkout: Path) -> None:
    (checkout / "test_other.py").write_text("import absent")
    assert run(checkout, "kits") == (True, "a b c d teardown")


def test_unknown_slice_is_rejected_with_valid_names(
    checkout: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(checkout, "kits", "kist") == (False, "")
    assert "unknown slice kist; choose from edits, " in capfd.readouterr().err
