from collections.abc import Iterator

import pytest

from recovery_kits.route53 import kit
from tests.aws_server import AwsServer
from tests.kits.aws_harness import Agent
from tests.kits.route53.harness import Node, Zone


@pytest.fixture
def zone(aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Zone]:
    """Yield the hosted zone example.com without any cluster records, and shorten the kit's poll interval."""
    monkeypatch.setattr(kit, "POLL_INTERVAL_S", 0.01)
    made = Zone(aws_server)
    yield made
    made.close()


@pytest.fixture
def db_01(agent: Agent, zone: Zone) -> Node:
    return Node(agent, zone, "db-01")


@pytest.fixture
def db_02(agent: Agent, zone: Zone) -> Node:
    return Node(agent, zone, "db-02")
