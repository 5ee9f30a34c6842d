from collections.abc import Iterator

import pytest

from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent
from tests.kits.transit_gateway_route.harness import Gateway, Node


@pytest.fixture
def gateway(aws_server: AwsServer, world: World) -> Iterator[Gateway]:
    """Yield a transit gateway with two route tables, attached to db-01's VPC and to a second VPC for
    db-02.
    """
    made = Gateway(aws_server, world)
    yield made
    made.close()


@pytest.fixture
def db_01(agent: Agent, gateway: Gateway) -> Node:
    """Return the node in the reference cluster's VPC."""
    return Node(agent, gateway, "db-01")


@pytest.fixture
def db_02(agent: Agent, gateway: Gateway) -> Node:
    """Return the node that uses the second VPC's attachment."""
    return Node(agent, gateway, "db-02")
