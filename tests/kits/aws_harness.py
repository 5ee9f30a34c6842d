"""Harness that runs the actions of AWS kits as the agent does: on one event loop, with one AWS session."""

import asyncio
import itertools
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import pytest

from agent.aws import AwsSession, Machine
from agent.aws.rate_limit import Rate
from recovery_kits.contract import Check, Ec2, Finding, Kit
from tests.aws_server import REGION, AwsServer

NO_LIMIT = Rate(burst=1_000_000, per_s=1_000_000.0)
HANG_TIMEOUT_MS = 400  # Read timeout in tests where a call hangs. A kit may wait for it three times.
CHECKS_PER_CALL = 2  # Authority checks per AWS call: one before connecting, and one before sending the body.


async def no_command(*argv: str, env: object = None, log: object = None) -> NoReturn:
    """Fail the test if called. Use as the `run` tool of a kit that must not run commands."""
    raise AssertionError(argv)


class Agent:
    """An event loop and an AWS session that stand in for those of an agent. The caller must close it.

    Client-side rate limits are disabled, because many tests share one instance and would be slowed down.
    """

    def __init__(self, read_timeout_ms: int = 2_000) -> None:
        self.runner = asyncio.Runner()
        self.aws = AwsSession(
            REGION, read_timeout_ms=read_timeout_ms, reads=NO_LIMIT, changes=NO_LIMIT, route53=NO_LIMIT
        )

    def run[T](self, action: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion on this agent's event loop."""
        return self.runner.run(action)

    async def wait_until_idle(self, timeout_s: float = 30.0) -> None:
        """Wait until no AWS call is in flight, including calls that their callers have abandoned."""
        async with asyncio.timeout(timeout_s):
            while self.aws.under_way:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.01)

    def close(self) -> None:
        """Close the AWS session and the event loop."""
        self.aws.close()
        self.runner.close()


class KitDriver(ABC):
    """Base class of a node under test, with a synchronous wrapper for each action of its recovery kit.

    Each wrapper creates a new kit. Its keyword arguments override the kit's default parameters.
    """

    agent: Agent

    @abstractmethod
    def kit(self, **changes: Any) -> Kit[Any]:
        """Create a new kit, as after an agent restart. `changes` overrides the default parameters."""

    def run_action[T](self, action: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion on the agent's event loop."""
        return self.agent.run(action)

    def restore(self, **changes: Any) -> None:
        self.run_action(self.kit(**changes).restore())

    def remove(self, **changes: Any) -> None:
        self.run_action(self.kit(**changes).remove())

    def recover(self, **changes: Any) -> None:
        self.run_action(self.kit(**changes).recover())

    def reassert(self, **changes: Any) -> None:
        self.run_action(self.kit(**changes).reassert())

    def check(self, **changes: Any) -> Check:
        """Run the kit's quick check and return the result."""
        return self.run_action(self.kit(**changes).quick_check())

    def validate(self, **changes: Any) -> Sequence[Finding]:
        """Run the kit's validation and return the findings."""
        return self.run_action(self.kit(**changes).validate())


@dataclass
class FixedIdentitySession:
    """An AWS session wrapper that reports a fixed instance identity instead of querying instance metadata."""

    session: AwsSession
    machine: Machine

    @property
    def ec2(self) -> Ec2:
        return self.session.ec2

    async def call(self, service: Any, operation: str, **parameters: Any) -> dict[str, Any]:
        return await self.session.call(service, operation, **parameters)

    async def identity(self) -> Machine:
        return self.machine

    async def refresh_identity(self) -> Machine:
        return self.machine


class ExpiringAuthority:
    """A fake `Authority` (permission to make changes in AWS) that expires after `times` checks.

    With `frozen`, the last successful check blocks until `thawed` is set. This simulates a node that is
    paused just after the check and later continues with the stale result.
    """

    def __init__(self, times: int, *, frozen: bool = False) -> None:
        self._times, self._checks = times, itertools.count(1)
        self.thawed = threading.Event()
        if not frozen:
            self.thawed.set()

    def ms_left(self) -> int:
        check_number = next(self._checks)
        if check_number == self._times:
            self.thawed.wait(60)
        return 1_000 if check_number <= self._times else 0


@pytest.fixture(scope="session")
def agents() -> Iterator[Callable[[int], Agent]]:
    """Yield a factory that shares one `Agent` per read timeout. Creating an EC2 client takes longer than a
    test.
    """
    by_timeout: dict[int, Agent] = {}
    yield lambda read_timeout_ms: by_timeout.setdefault(read_timeout_ms, Agent(read_timeout_ms))
    for agent in by_timeout.values():
        agent.close()


@pytest.fixture
def read_timeout_ms(request: pytest.FixtureRequest) -> int:
    """Return the AWS read timeout, which is short only if the test's parameters inject a hang."""
    callspec = getattr(request.node, "callspec", None)
    return HANG_TIMEOUT_MS if callspec is not None and "'hang'" in repr(callspec.params) else 2_000


@pytest.fixture
def agent(aws_server: AwsServer, agents: Callable[[int], Agent], read_timeout_ms: int) -> Agent:
    """Return the `Agent` that all nodes of a test share, once calls abandoned by earlier tests have
    finished.
    """
    agent = agents(read_timeout_ms)
    agent.run(agent.wait_until_idle())
    return agent


@pytest.fixture
def hasty(agents: Callable[[int], Agent]) -> Agent:
    """Return an `Agent` with a 100 ms read timeout. Use it only for calls that never get a response."""
    return agents(100)
