"""Tests of the problems that the `target-group` kit's validation reports to `kage check`."""

import asyncio
from contextlib import closing
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import pytest

from recovery_kits.target_group.validation import TargetGroupValidator
from tests.aws_server import AwsServer, Rule, World
from tests.kits.target_group.harness import ELB, PORT, Node
from tests.kits.target_group.operations import NO_GROUP

pytestmark = pytest.mark.slow


def make_group(server: AwsServer, vpc: str, kind: str = "instance") -> str:
    with closing(server.elbv2()) as client:
        made = client.create_target_group(
            Name="alone",
            Protocol="TCP",
            Port=PORT,
            VpcId=vpc,
            TargetType=kind,  # type: ignore[arg-type]
        )
    return made["TargetGroups"][0]["TargetGroupArn"]


def test_validate_accepts_healthy_setup(db_01: Node, db_02: Node) -> None:
    assert list(db_01.validate()) == []
    assert list(db_02.validate()) == []


def test_validate_reports_missing_group_and_instance(db_01: Node) -> None:
    missing = "i-0123456789abcdef0"
    findings = db_01.validate(target_groups=(NO_GROUP, *db_01.groups), instances=(*db_01.instances, missing))
    assert [each.problem for each in findings] == [
        f"target group {NO_GROUP} does not exist",
        f"{missing} does not exist in this region",
    ]


def test_validate_reports_long_terminated_instance() -> None:
    """EC2 returns an empty list for such an instance, not an error."""

    async def ec2(_operation: str, **_parameters: Any) -> dict[str, Any]:
        return {"Reservations": []}

    aws: Any = SimpleNamespace(ec2=ec2)
    (finding,) = asyncio.run(TargetGroupValidator(aws, "ap-northeast-1a").findings((), ("i-0a",)))
    assert finding.problem == "i-0a does not exist in this region"


def test_validate_reports_group_without_load_balancer(
    db_01: Node, aws_server: AwsServer, world: World
) -> None:
    (finding,) = db_01.validate(target_groups=(make_group(aws_server, world.vpc_id),))
    assert (finding.problem, finding.remedy) == (
        "no load balancer uses the target group alone",
        "configure a listener that forwards to this target group",
    )


def test_validate_reports_load_balancer_not_enabled_in_zone(
    db_01: Node, db_02: Node, aws_server: AwsServer, world: World
) -> None:
    """After a failover into that zone, the node would receive no traffic."""
    group = make_group(aws_server, world.vpc_id)
    with closing(aws_server.elbv2()) as client:
        balancer = client.create_load_balancer(
            Name="one-zone", Type="network", Subnets=[world.subnets["app-a"]]
        )["LoadBalancers"][0]["LoadBalancerArn"]
        forward = {"Type": "forward", "TargetGroupArn": group}
        client.create_listener(
            LoadBalancerArn=balancer,
            Protocol="TCP",
            Port=PORT,
            DefaultActions=[forward],  # type: ignore[list-item]
        )
    assert list(db_01.validate(target_groups=(group,))) == []
    (finding,) = db_02.validate(target_groups=(group,))
    assert (
        finding.problem
        == "load balancer one-zone is not enabled in ap-northeast-1c, so it sends no traffic to this node"
    )
    assert f"--load-balancer-arn {balancer}" in finding.remedy


def test_validate_reports_wrong_target_type(db_01: Node, aws_server: AwsServer, world: World) -> None:
    findings = db_01.validate(target_groups=(make_group(aws_server, world.vpc_id, "ip"),))
    assert findings[0].problem == "the target type of alone is ip, not instance"
    assert findings[0].remedy == "list the nodes in `addresses`"
    here = (ip_address("127.0.0.1"), ip_address("192.0.2.7"))
    findings = db_01.validate(instances=(), addresses=here)
    assert [each.problem for each in findings] == [
        f"the target type of {name} is instance, not ip" for name in ("web", "api")
    ]


def test_validate_reports_group_of_other_vpc(db_01: Node, aws_server: AwsServer) -> None:
    with closing(aws_server.ec2()) as client:
        vpc = client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
    findings = db_01.validate(target_groups=(make_group(aws_server, vpc),))
    assert sum(vpc in each.problem for each in findings) == len(db_01.instances)


def test_validate_reports_missing_permission_by_iam_name(db_01: Node, aws_server: AwsServer) -> None:
    aws_server.control.set_faults(Rule(fault="error", status=403, code="AccessDenied"))
    (finding,) = db_01.validate()
    assert finding.remedy == f"grant {ELB}:DescribeTargetGroups to the node's role"


def test_validate_reports_rejected_call_as_certain(db_01: Node, aws_server: AwsServer) -> None:
    """An example is a group in another region. AWS gave a definite response, so a retry would not help."""
    aws_server.control.set_faults(Rule(fault="error", status=400, code="ValidationError"))
    (finding,) = db_01.validate()
    assert finding.certain
    assert finding.remedy == "correct `target_groups`"
