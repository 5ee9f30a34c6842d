"""The AWS operations that the tests of the target group kit expect."""

from tests.aws_server import AwsServer
from tests.kits.target_group.harness import ELB

REGISTER, DEREGISTER = f"{ELB}:RegisterTargets", f"{ELB}:DeregisterTargets"
DESCRIBE = f"{ELB}:DescribeTargetHealth"
NO_GROUP = "arn:aws:elasticloadbalancing:ap-northeast-1:123456789012:targetgroup/none/0123456789abcdef"


def operations(server: AwsServer) -> list[str]:
    return [call.operation for call in server.control.journal()]
