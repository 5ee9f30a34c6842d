"""A fake AWS for tests: the mock of `agent.mock.aws`, with more services, faults and a call journal."""

import agent.mock.aws.server  # noqa: F401 (must be imported before moto)
from tests.aws_server.api_behavior import REAL, ApiBehavior
from tests.aws_server.control import Control
from tests.aws_server.faults import Call, Rule, latency, throttle
from tests.aws_server.metadata import MetadataServer, Profile
from tests.aws_server.server import AwsServer
from tests.aws_server.world import REGION, World, reference_world

__all__ = [
    "REAL",
    "REGION",
    "ApiBehavior",
    "AwsServer",
    "Call",
    "Control",
    "MetadataServer",
    "Profile",
    "Rule",
    "World",
    "latency",
    "reference_world",
    "throttle",
]
