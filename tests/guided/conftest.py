"""Keeps the tests of the guided commands from leaving copies in the host's /var/lib."""

from pathlib import Path

import pytest

from agent.system.files import leftovers
from tests.cli.conftest import agent, kage, plain_environment, socket_path, taken

__all__ = ["agent", "kage", "plain_environment", "socket_path", "taken"]


@pytest.fixture(autouse=True)
def private_directory(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path_factory.mktemp("lib") / leftovers.MAIN_DIRECTORY.name
    monkeypatch.setattr(leftovers, "MAIN_DIRECTORY", directory)
    return directory
