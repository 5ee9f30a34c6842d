"""Fixtures that set up each AWS recovery kit for fault injection, reusing the harnesses of the kits' own
tests.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from recovery_kits.aws import retry as patience
from recovery_kits.route53 import kit as route53
from tests.aws_faults.bench import LONG_READ_TIMEOUT_S, SHORT_READ_TIMEOUT_MS, Bench, ReadTimeoutSwitch
from tests.aws_server import AwsServer, World
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.kits.attachment.conftest import zone
from tests.kits.attachment.fake_interface import FakeInterface
from tests.kits.attachment.fake_volume import FakeVolume
from tests.kits.aws_harness import Agent, agent, agents
from tests.kits.moved_address import elastic_ip, private_ip
from tests.kits.route.harness import Node as RouteNode
from tests.kits.route53.harness import Node as RecordNode
from tests.kits.route53.harness import Zone as HostedZone
from tests.kits.target_group.conftest import groups
from tests.kits.target_group.harness import Node as TargetNode
from tests.kits.transit_gateway_route.harness import Gateway
from tests.kits.transit_gateway_route.harness import Node as TransitNode

__all__ = [
    "agent",
    "agents",
    "aws_process",
    "aws_server",
    "groups",
    "only_loopback",
    "world",
    "zone",
]


@pytest.fixture
def read_timeout_ms(request: pytest.FixtureRequest) -> int:
    """Return the AWS read timeout, which is short only in tests whose responses are slow or never arrive."""
    parameters: dict[str, Any] = request.node.callspec.params
    return SHORT_READ_TIMEOUT_MS if parameters.get("fault") in {"slow", "hangs"} else 30_000


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry backoff and the Route 53 poll interval."""
    monkeypatch.setattr(patience, "BACKOFF_S", 0.01)
    monkeypatch.setattr(route53, "POLL_INTERVAL_S", 0.01)


@pytest.fixture(scope="session")
def patience_of() -> Iterator[Callable[[Agent], ReadTimeoutSwitch]]:
    """Yield a function that returns an agent's `ReadTimeoutSwitch`.

    The switches last for the whole test session, because creating an AWS client takes longer than most tests.
    """
    switches = dict[Agent, ReadTimeoutSwitch]()
    yield lambda agent: switches.setdefault(agent, ReadTimeoutSwitch(agent))
    for switch in switches.values():
        switch.close()


@pytest.fixture
def bench(
    request: pytest.FixtureRequest,
    kind: str,
    aws_server: AwsServer,
    agent: Agent,
    patience_of: Callable[[Agent], ReadTimeoutSwitch],
) -> Iterator[Bench]:
    """Set up the kit of type `kind` on the node that is about to take over, while another node holds the
    resource.
    """
    patience = patience_of(agent)
    patience.set(LONG_READ_TIMEOUT_S)
    made = KIT_FACTORIES[kind](request, agent)
    aws_server.clear_calls_and_faults()
    yield Bench(agent, aws_server, made, patience)
    agent.runner.run(agent.wait_until_idle())


def _route(request: pytest.FixtureRequest, agent: Agent) -> Any:
    return RouteNode(agent, _world(request), "db-02").kit()


def _elastic_ip(request: pytest.FixtureRequest, agent: Agent) -> Any:
    return elastic_ip.make_scene(_server(request), _world(request)).kit(agent, "db-02")


def _private_ip(request: pytest.FixtureRequest, agent: Agent) -> Any:
    return private_ip.make_scene(_server(request), _world(request)).kit(agent, "db-03")


def _ebs(request: pytest.FixtureRequest, _agent: Agent) -> Any:
    return FakeVolume(request.getfixturevalue("zone"), _folder(request)).kit("db-03")


def _eni(request: pytest.FixtureRequest, _agent: Agent) -> Any:
    return FakeInterface(request.getfixturevalue("zone"), _folder(request)).kit("db-03")


def _route53(request: pytest.FixtureRequest, agent: Agent) -> Any:
    hosted = HostedZone(_server(request))
    request.addfinalizer(hosted.close)
    RecordNode(agent, hosted, "db-01").restore()
    return RecordNode(agent, hosted, "db-02").kit()


def _target_group(request: pytest.FixtureRequest, agent: Agent) -> Any:
    made = request.getfixturevalue("groups")
    TargetNode(agent, _world(request), made, "db-01").restore()
    return TargetNode(agent, _world(request), made, "db-02").kit()


def _transit_gateway_route(request: pytest.FixtureRequest, agent: Agent) -> Any:
    gateway = Gateway(_server(request), _world(request))
    request.addfinalizer(gateway.close)
    TransitNode(agent, gateway, "db-01").restore()
    return TransitNode(agent, gateway, "db-02").kit()


KIT_FACTORIES: dict[str, Callable[[pytest.FixtureRequest, Agent], Any]] = {
    "ebs": _ebs,
    "elastic-ip": _elastic_ip,
    "eni": _eni,
    "private-ip": _private_ip,
    "route": _route,
    "route53": _route53,
    "target-group": _target_group,
    "transit-gateway-route": _transit_gateway_route,
}


def _world(request: pytest.FixtureRequest) -> World:
    made: World = request.getfixturevalue("world")
    return made


def _server(request: pytest.FixtureRequest) -> AwsServer:
    made: AwsServer = request.getfixturevalue("aws_server")
    return made


def _folder(request: pytest.FixtureRequest) -> Path:
    made: Path = request.getfixturevalue("tmp_path")
    return made
