"""Tests that `kage demo FILE` refuses, with the cause and a remedy, before it starts a node."""

import subprocess
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.system import paths
from tests.cli.demo.project import KAGE, NEEDS_SANDBOX, Project


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Return a project on a host that is no node, and on which no cluster can start."""
    project = Project(tmp_path)
    text = project.config.read_text().replace(str(paths.KEY_FILE), str(tmp_path / "own.key"))
    project.config.write_text(text)
    monkeypatch.setattr(paths, "KEY_FILE", tmp_path / "cluster.key")
    monkeypatch.setattr(paths, "SOCKET", str(tmp_path / "agent.sock"))
    monkeypatch.setattr("agent.mock.demo.guards.find_program", lambda name: None if name == "bwrap" else name)
    return project


@pytest.mark.parametrize(
    ("name", "sign"),
    [("cluster.key", "a cluster key"), ("own.key", "a cluster key"), ("agent.sock", "a running agent")],
)
def test_demo_refuses_on_a_cluster_node(
    project: Project, tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, sign: str
) -> None:
    (tmp_path / name).touch()
    assert main(["demo", str(project.config)]) == 1
    assert f"this host has {sign} ({tmp_path / name})" in capsys.readouterr().err


def test_demo_without_bubblewrap_names_its_package(
    project: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["demo", str(project.config)]) == 1
    error = capsys.readouterr().err
    assert "cannot isolate the nodes without bwrap" in error
    assert "bubblewrap" in error


@pytest.mark.parametrize(
    ("content", "mode", "text"),
    [
        (b"#!/bin/sh\n", 0o644, "quick_check is not executable"),
        (b"#!/bin/sh\r\n", 0o755, "quick_check has DOS line endings"),
        (None, 0, "quick_check: No such file or directory"),
        (b"#!/bin/sh\n", 0o775, "without bwrap"),  # The script passes, so the next guard refuses.
    ],
)
def test_demo_refuses_only_a_script_that_cannot_run(
    project: Project, capsys: pytest.CaptureFixture[str], content: bytes | None, mode: int, text: str
) -> None:
    script = project.scripts / "quick_check"
    script.unlink()
    if content is not None:
        script.write_bytes(content)
        script.chmod(mode)
    assert main(["demo", str(project.config)]) == 1
    assert text in capsys.readouterr().err


def test_demo_reports_a_typo_with_its_line(project: Project, capsys: pytest.CaptureFixture[str]) -> None:
    lines = project.config.read_text().replace("quick_check =", "quick_chek =").splitlines()
    project.config.write_text("\n".join(lines))
    number = next(number for number, line in enumerate(lines, 1) if "quick_chek" in line)
    assert main(["demo", str(project.config)]) == 2
    assert f"{project.config}:{number}: " in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--test", "--policy"])
def test_option_without_a_file_is_rejected(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["demo", option, "anything"]) == 2
    assert "need a configuration file" in capsys.readouterr().err


@pytest.mark.slow
@NEEDS_SANDBOX
def test_demo_refuses_where_user_namespaces_are_forbidden(tmp_path: Path) -> None:
    # The limit belongs to the new user namespace, so the host's own setting stays as it is.
    script = 'echo 0 >/proc/sys/user/max_user_namespaces; exec "$@"'
    forbid = ("unshare", "--user", "--map-root-user", "sh", "-ec", script, "sh")
    argv = (*forbid, *KAGE, "demo", Project(tmp_path).config)
    result = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 1, result.stderr
    assert "this host cannot isolate the nodes: bwrap: " in result.stderr
    assert "permit user namespaces" in result.stderr
