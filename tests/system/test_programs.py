"""Tests the command by which the product runs its own `kage`."""

import subprocess
import sys

import pytest

from agent.system.processes.programs import KAGE_COMMAND, kage_command


def test_kage_command_is_the_target_of_a_relative_link(tmp_path, monkeypatch):
    installed = tmp_path / "bin/kage"
    installed.parent.mkdir()
    installed.touch()
    (tmp_path / "kage").symlink_to(installed)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["./kage"])
    assert kage_command() == [str(installed.resolve())]


@pytest.mark.parametrize("program", ["/removed/kage", __file__], ids=["missing", "another"])
def test_kage_command_runs_the_module_if_the_program_is_missing_or_another_one(program, monkeypatch):
    monkeypatch.setattr(sys, "argv", [program])
    assert kage_command() == list(KAGE_COMMAND)


@pytest.mark.slow
def test_kage_command_imports_nothing_from_the_working_directory(tmp_path):
    (tmp_path / "agent.py").write_text("raise SystemExit(7)")
    done = subprocess.run(
        [*KAGE_COMMAND, "--version"], cwd=tmp_path, capture_output=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")
