"""Tests that processes left running by commands are moved out of the agent's control group."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.fencing.guardian_ipc import PROGRAM
from agent.process.app_cgroup import APPS_CGROUP_VARIABLE, AppCgroupMover


@pytest.fixture
def groups(tmp_path: Path) -> tuple[Path, Path]:
    """Return two directories that imitate the cgroup v2 groups of the agent and of the applications."""
    own, apps = tmp_path / "agent", tmp_path / "apps"
    for each in (own, apps):
        each.mkdir()
        (each / "cgroup.procs").touch()
    return own, apps


def spawned(*arguments: str) -> subprocess.Popen[bytes]:
    """Start a process that runs until its stdin closes, and wait until its command line can be read."""
    program = "import sys; print('up', flush=True); sys.stdin.read()"
    argv = [sys.executable, "-c", program, *arguments]
    process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout
    assert process.stdout.readline() == b"up\n"
    return process


def test_sweep_moves_all_processes_except_agent_and_guardian(groups: tuple[Path, Path]) -> None:
    own, apps = groups
    application, guardian = spawned(), spawned(str(PROGRAM))
    try:
        pids = (os.getpid(), guardian.pid, application.pid)
        (own / "cgroup.procs").write_text("".join(f"{pid}\n" for pid in pids))
        AppCgroupMover(own, apps).sweep()
        assert (apps / "cgroup.procs").read_text().split() == [str(application.pid)]
    finally:
        for each in (application, guardian):
            each.communicate(timeout=20)


def test_unwritable_cgroup_is_logged_once(
    groups: tuple[Path, Path], caplog: pytest.LogCaptureFixture
) -> None:
    own, apps = groups
    (own / "cgroup.procs").write_text("1\n")
    apart = AppCgroupMover(own, apps / "gone")
    apart.sweep()
    apart.sweep()
    assert [each.levelname for each in caplog.records] == ["WARNING"]


def test_mover_is_disabled_without_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(APPS_CGROUP_VARIABLE, raising=False)
    assert AppCgroupMover.from_environment() is None
