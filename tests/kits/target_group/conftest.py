from contextlib import closing

import pytest

from recovery_kits.target_group import kit
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent
from tests.kits.target_group.harness import PORT, Node


@pytest.fixture(autouse=True)
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the kit's remove timeout, so that deregistration completes on a busy test host."""
    monkeypatch.setattr(kit, "REMOVE_TIMEOUT_S", 30.0)


@pytest.fixture
def groups(aws_server: AwsServer, world: World) -> tuple[str, ...]:
    """Create two instance target groups behind a load balancer in both nodes' zones, and return their
    ARNs.
    """
    with closing(aws_server.elbv2()) as client:
        balancer = client.create_load_balancer(
            Name="groupware", Type="network", Subnets=[world.subnets["app-a"], world.subnets["app-c"]]
        )["LoadBalancers"][0]["LoadBalancerArn"]
        arns = []
        for number, name in enumerate(("web", "api")):
            group = client.create_target_group(
                Name=name, Protocol="TCP", Port=PORT, VpcId=world.vpc_id, TargetType="instance"
            )["TargetGroups"][0]["TargetGroupArn"]
            client.create_listener(
                LoadBalancerArn=balancer,
                Protocol="TCP",
                Port=PORT + number,
                DefaultActions=[{"Type": "forward", "TargetGroupArn": group}],
            )
            arns.append(group)
    aws_server.clear_calls_and_faults()
    return tuple(arns)


@pytest.fixture
def db_01(agent: Agent, world: World, groups: tuple[str, ...]) -> Node:
    return Node(agent, world, groups, "db-01")


@pytest.fixture
def db_02(agent: Agent, world: World, groups: tuple[str, ...]) -> Node:
    return Node(agent, world, groups, "db-02")
