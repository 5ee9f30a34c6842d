"""Fixtures shared by the tests of the `elastic-ip` and `private-ip` kits."""

from typing import Any

import pytest

from recovery_kits.contract import Kit
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent
from tests.kits.moved_address import elastic_ip, private_ip
from tests.kits.moved_address.scene import Run, Scene


@pytest.fixture(params=[elastic_ip, private_ip], ids=["elastic-ip", "private-ip"])
def scene(request: pytest.FixtureRequest, aws_server: AwsServer, world: World) -> Scene:
    """Return a fresh AWS setup with an empty call journal, so that the test runs once for each kit."""
    return request.param.make_scene(aws_server, world)  # type: ignore[no-any-return]


@pytest.fixture
def old(scene: Scene, agent: Agent) -> Kit[Any]:
    """Return the kit of db-01, which initially has the address."""
    return scene.kit(agent, "db-01")


@pytest.fixture
def new(scene: Scene, agent: Agent) -> Kit[Any]:
    """Return the kit of the node that takes over the address."""
    return scene.kit(agent, scene.taker)


@pytest.fixture
def run(agent: Agent) -> Run:
    """Return a function that runs a coroutine to completion on the agent's event loop."""
    return agent.runner.run
