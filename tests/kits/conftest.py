"""Fixtures of the local kits' tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.aws import pagination
from agent.process.runner import Runner
from recovery_kits.aws import consistency, retry
from recovery_kits.linux import disks
from recovery_kits.route import cache
from tests.aws_server import REAL, AwsServer, Habits
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.kits.acting import agent, agents, hasty, read_timeout_ms
from tests.kits.fakes import Table

__all__ = [
    "agent",
    "agents",
    "aws_process",
    "aws_server",
    "hasty",
    "only_loopback",
    "read_timeout_ms",
    "world",
]


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kits call AWS again as often as usual, almost at once."""
    monkeypatch.setattr(retry, "BACKOFF_S", 0.01)
    monkeypatch.setattr(consistency, "WAITS_S", (0.0, 0.01, 0.02))
    monkeypatch.setattr(pagination, "AGAIN_S", 0.01)


@pytest.fixture(autouse=True)
def slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a kit remembers is written in the end, though this machine's disk may take seconds."""
    monkeypatch.setattr(disks, "LIMIT_S", 30.0)
    monkeypatch.setattr(cache, "LIMIT_S", 30.0)


@pytest.fixture(autouse=True)
def as_aws_is(request: pytest.FixtureRequest) -> None:
    """A kit that counts on seeing its changes at once, or everything on one page, fails its tests."""
    if "aws_server" in request.fixturenames:
        server: AwsServer = request.getfixturevalue("aws_server")
        server.control.set_habits(REAL)


@pytest.fixture
def at_once(as_aws_is: None, aws_server: AwsServer) -> None:
    """Every change shows at once: for what is counted or seen in a test about something else."""
    aws_server.control.set_habits(Habits())


@pytest.fixture
def table() -> Table:
    """A scripted `run`."""
    return Table()


@pytest.fixture
def real_run(tmp_path: Path) -> Runner:
    """The agent's own `run`, which kills soon what it ends, and waits until that is gone."""
    return Runner(tmp_path / "output", grace_ms=200, abandon_ms=20_000)
