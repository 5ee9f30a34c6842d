"""Tests which of the host's directories the machines of `kage demo FILE` can see."""

import sys
from pathlib import Path

import pytest

from agent.mock.hosts.sandbox import find_installation


def test_installation_includes_every_link_to_the_interpreter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uv links to its Python from ~/.local/bin, which need not be in PATH."""
    environment, links, interpreter = directories = [tmp_path / name for name in ("venv", "bin", "cpython")]
    for directory in directories:
        directory.mkdir()
    (interpreter / "python").touch()
    (links / "python").symlink_to("../cpython/python")
    (environment / "python").symlink_to(links / "python")
    monkeypatch.setattr(sys, "executable", str(environment / "python"))
    assert set(directories) <= set(find_installation())
