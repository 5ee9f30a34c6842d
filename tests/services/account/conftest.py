from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.aws_server import AwsServer, World
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.kits.aws_harness import Agent, agent, agents, read_timeout_ms
from tests.services.account.harness import TAG, Node

__all__ = ["agent", "agents", "aws_process", "aws_server", "only_loopback", "read_timeout_ms", "world"]


@pytest.fixture
def node(agent: Agent, aws_server: AwsServer, world: World, tmp_path: Path) -> Iterator[Node]:
    with closing(aws_server.ec2()) as client:
        client.create_tags(Resources=world.route_tables, Tags=[{"Key": TAG, "Value": "vip"}])
        yield Node(agent, aws_server, world, tmp_path)
