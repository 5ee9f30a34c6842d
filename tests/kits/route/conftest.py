from pathlib import Path

import pytest

from tests.aws_server import World
from tests.kits.aws_harness import Agent
from tests.kits.route.harness import Node


@pytest.fixture
def db_01(agent: Agent, world: World, tmp_path: Path) -> Node:
    """Return the node that the routes initially point to."""
    return Node(agent, world, "db-01", state_dir=tmp_path / "db-01")


@pytest.fixture
def db_02(agent: Agent, world: World, tmp_path: Path) -> Node:
    """Return the node that takes over the routes."""
    return Node(agent, world, "db-02", state_dir=tmp_path / "db-02")
