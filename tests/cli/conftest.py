from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.cli.main import main
from agent.console import ports
from tests.api.conftest import agent, socket_path
from tests.support.ports import free_port

__all__ = ["agent", "socket_path"]

Kage = Callable[..., int]  # kage("status", "--json"): the exit code
NOBODY = 65_534


@pytest.fixture(autouse=True)
def _utc_and_nothing_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("KAGE_SOCKET", "KAGE_CONFIG", "KAGE_LANG", "NO_COLOR", "COLUMNS", "COLORTERM"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TZ", "UTC")
    monkeypatch.setenv("TERM", "xterm")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.fixture
def kage(socket_path: Path) -> Kage:
    def run(*argv: str) -> int:
        return main([*argv, "--socket", str(socket_path)])

    return run


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A port that an ordinary user has, where the console and db-01's comm path would listen."""
    if os.geteuid() != 0:
        pytest.skip("it needs a socket of another user: run as root")
    port = free_port()
    os.seteuid(NOBODY)
    try:
        console = socket.create_server((ports.HOST, port))
        path = socket.create_server(("127.0.3.4", port))
    finally:
        os.seteuid(0)
    with console, path:
        monkeypatch.setattr(ports, "FIRST_PORT", port)
        yield port
