"""A fake AWS for tests and the demo: moto with serialized calls, fault injection, a call journal and IMDSv2.

Plain moto is not sufficient. Its conditional writes are not atomic, so two nodes can win the same lock. It
cannot inject faults, and it treats every EC2 resource as "*" when IAM is enforced.
"""

from tests.aws_server import _models  # noqa: F401 (must be imported before moto)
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
