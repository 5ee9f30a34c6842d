"""Tests of `kage logs`, with a `journalctl` that prints its arguments."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.cli.main import main

UNITS = "--unit=kagemusha.service --unit=kagemusha*"
RANGE = ["--since", "2026-01-01", "--until", "2026-01-02"]
PERIOD = "--since=@1767225600.000000 --until=@1767312000.000000"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], f"--output=short-iso-precise {UNITS} --lines=100"),
        (["-f", "-n", "5", "--json"], f"--output=json --all {UNITS} --lines=5 --follow"),
        (RANGE, f"--output=short-iso-precise {PERIOD} {UNITS} --lines=all"),
        ([*RANGE, "-n", "5"], f"--output=short-iso-precise {PERIOD} --reverse --lines=5 {UNITS}"),
    ],
)
def test_logs_passes_options_to_journalctl(tmp_path: Path, arguments: list[str], expected: str) -> None:
    program = tmp_path / "journalctl"
    program.write_text('#!/bin/sh\necho "$@"\n')
    program.chmod(0o755)
    output = subprocess.check_output(
        [sys.executable, "-m", "agent.cli.main", "logs", *arguments],
        env={"PATH": str(tmp_path), "TZ": "UTC"},
        text=True,
        timeout=60,
    )
    assert output == f"--namespace=* --no-pager {expected}\n"


def test_logs_of_a_demo_node_come_from_its_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    os.mkfifo(tmp_path / "power")
    (tmp_path / "agent.log").write_text("first\nsecond\nthird\n")
    arguments = ["logs", "--socket", str(tmp_path / "run/agent.sock")]
    command = [sys.executable, "-m", "agent.cli.main", *arguments, "-n", "2"]
    assert subprocess.check_output(command, text=True, timeout=60) == "second\nthird\n"
    assert main([*arguments, "--since", "2026-01-01"]) == 2
    assert str(tmp_path / "agent.log") in capsys.readouterr().err


def test_logs_without_journalctl_names_alternative(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["logs"]) == 1
    assert "`kage events`" in capsys.readouterr().err
