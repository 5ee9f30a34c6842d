"""Fixtures shared by the tests of all recovery kits."""

from pathlib import Path

import pytest

from agent.aws import pagination
from agent.process.runner import Runner
from recovery_kits.aws import consistency, retry
from recovery_kits.linux import disks
from recovery_kits.route import cache
from tests.aws_server import REAL, ApiBehavior, AwsServer
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.kits.aws_harness import agent, agents, hasty, read_timeout_ms
from tests.kits.fakes import ScriptedRunner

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
    """Shorten the delays between retries of AWS calls, without changing the number of attempts."""
    monkeypatch.setattr(retry, "BACKOFF_S", 0.01)
    monkeypatch.setattr(consistency, "VERIFY_DELAYS_S", (0.0, 0.01, 0.02))
    monkeypatch.setattr(pagination, "RETRY_DELAY_S", 0.01)


@pytest.fixture(autouse=True)
def slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts for the kits' state files, because the test host's disk can stall for seconds."""
    monkeypatch.setattr(disks, "DISK_TIMEOUT_S", 30.0)
    monkeypatch.setattr(cache, "DISK_TIMEOUT_S", 30.0)


@pytest.fixture(autouse=True)
def as_aws_is(request: pytest.FixtureRequest) -> None:
    """Enable eventual consistency and pagination in the fake AWS, so that a kit that ignores them fails."""
    if "aws_server" in request.fixturenames:
        server: AwsServer = request.getfixturevalue("aws_server")
        server.control.set_behavior(REAL)


@pytest.fixture
def at_once(as_aws_is: None, aws_server: AwsServer) -> None:
    """Make changes in the fake AWS visible immediately, for tests that count calls or inspect the result."""
    aws_server.control.set_behavior(ApiBehavior())


@pytest.fixture
def table() -> ScriptedRunner:
    """Return a fake `run` tool with scripted responses."""
    return ScriptedRunner()


@pytest.fixture
def real_run(tmp_path: Path) -> Runner:
    """Return the agent's real command runner, with a short grace period before SIGKILL and a long wait after
    it.
    """
    return Runner(tmp_path / "output", grace_ms=200, abandon_ms=20_000)
