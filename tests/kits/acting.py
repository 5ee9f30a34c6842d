"""How the AWS kits' tests act: as an agent does, with one event loop and one session."""

from __future__ import annotations

import asyncio
import itertools
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

import pytest

from agent.aws import AwsSession, Machine
from agent.aws.rate_limit import Rate
from recovery_kits.contract import Check, Ec2, Finding, Kit
from tests.aws_server import REGION, AwsServer

T = TypeVar("T")
NO_LIMIT = Rate(burst=1_000_000, per_s=1_000_000.0)
HANGS_MS = 400  # the patience with a call that is never answered, perhaps three times
CALL = 2  # how often one call asks for authority: before it connects, and when its body is to go out


async def no_command(*argv: str, env: object = None, log: object = None) -> NoReturn:
    """The kit runs no commands."""
    raise AssertionError(argv)


class Agent:
    """An event loop and an AWS session, as an agent has one of each; close it.

    Many tests share one, so that its own limit on calls a second would only slow them down.
    """

    def __init__(self, read_timeout_ms: int = 2_000) -> None:
        self.runner = asyncio.Runner()
        self.aws = AwsSession(
            REGION, read_timeout_ms=read_timeout_ms, reads=NO_LIMIT, changes=NO_LIMIT, route53=NO_LIMIT
        )

    def run(self, action: Coroutine[Any, Any, T]) -> T:
        """Run an action to its end."""
        return self.runner.run(action)

    async def until_idle(self, within_s: float = 30.0) -> None:
        """Return when no thread is at work any more, for callers that have given up either."""
        async with asyncio.timeout(within_s):
            while self.aws.under_way:  # noqa: ASYNC110 (it tells nobody)
                await asyncio.sleep(0.01)

    def close(self) -> None:
        """End the loop and the session."""
        self.aws.close()
        self.runner.close()


class Acting(ABC):
    """A node under test: what its kit does, each action run to its end in the agent's loop."""

    agent: Agent

    @abstractmethod
    def kit(self, **changes: Any) -> Kit[Any]:
        """A new kit, as after an agent's restart, with the usual parameters unless told otherwise."""

    def do(self, action: Coroutine[Any, Any, T]) -> T:
        """Run it in the agent's loop."""
        return self.agent.run(action)

    def restore(self, **changes: Any) -> None:
        """Run the action."""
        self.do(self.kit(**changes).restore())

    def remove(self, **changes: Any) -> None:
        """Run the action."""
        self.do(self.kit(**changes).remove())

    def recover(self, **changes: Any) -> None:
        """Run the action."""
        self.do(self.kit(**changes).recover())

    def reassert(self, **changes: Any) -> None:
        """Run the action."""
        self.do(self.kit(**changes).reassert())

    def check(self, **changes: Any) -> Check:
        """The answer of quick_check."""
        return self.do(self.kit(**changes).quick_check())

    def validate(self, **changes: Any) -> Sequence[Finding]:
        """What validate finds."""
        return self.do(self.kit(**changes).validate())


@dataclass
class Known:
    """An AWS session of a machine that needn't ask who it is."""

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


class Brief:
    """An authority that is over once it has been asked `times` times; it may freeze its node there.

    A node that is `frozen` has had its last yes: it goes on with that when it is thawed.
    """

    def __init__(self, times: int, *, frozen: bool = False) -> None:
        self._times, self._asked = times, itertools.count(1)
        self.thawed = threading.Event()
        if not frozen:
            self.thawed.set()

    def ms_left(self) -> int:
        asked = next(self._asked)
        if asked == self._times:
            self.thawed.wait(60)
        return 1_000 if asked <= self._times else 0


@pytest.fixture(scope="session")
def agents() -> Iterator[Callable[[int], Agent]]:
    """One agent for each read time-out: making an EC2 client takes longer than a test."""
    made: dict[int, Agent] = {}
    yield lambda read_timeout_ms: made.setdefault(read_timeout_ms, Agent(read_timeout_ms))
    for agent in made.values():
        agent.close()


@pytest.fixture
def read_timeout_ms(request: pytest.FixtureRequest) -> int:
    """How long calls wait: short only where the test's parameters let one hang; others need their time."""
    callspec = getattr(request.node, "callspec", None)
    return HANGS_MS if callspec is not None and "'hang'" in repr(callspec.params) else 2_000


@pytest.fixture
def agent(aws_server: AwsServer, agents: Callable[[int], Agent], read_timeout_ms: int) -> Agent:
    """The agent that all nodes of a test act through, done with whatever an earlier test gave up."""
    agent = agents(read_timeout_ms)
    agent.run(agent.until_idle())
    return agent


@pytest.fixture
def hasty(agents: Callable[[int], Agent]) -> Agent:
    """One that may well give up too soon: for what nobody answers anyway."""
    return agents(100)
