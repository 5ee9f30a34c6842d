"""Tests specific to the `private-ip` kit."""

from contextlib import closing
from ipaddress import IPv4Address

import pytest

from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.private_ip import PrivateIpKit, PrivateIpParameters
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent
from tests.kits.moved_address.private_ip import ADDRESS, PrivateIpScene, make_scene
from tests.kits.moved_address.scene import Run

DESCRIBE = "ec2:DescribeNetworkInterfaces"
NO_INTERFACE = "eni-0123456789abcdef0"


@pytest.fixture
def scene(aws_server: AwsServer, world: World) -> PrivateIpScene:
    """Return the setup for the `private-ip` kit only, overriding the parametrized fixture."""
    return make_scene(aws_server, world)


def operations(scene: PrivateIpScene) -> list[str]:
    return [call.operation for call in scene.server.control.journal()]


def test_restore_assigns_unassigned_address(scene: PrivateIpScene, agent: Agent, run: Run) -> None:
    kit = scene.kit(agent, "db-03", address=IPv4Address("10.0.3.51"))
    check = run(kit.quick_check())
    assert check.health is Health.FAILED
    assert (
        check.why == f"10.0.3.51 is assigned to no ENI, but should be assigned to {scene.interfaces['db-03']}"
    )
    run(kit.restore())
    assert scene.holders("10.0.3.51") == [scene.interfaces["db-03"]]


def test_same_address_in_other_vpc_is_ignored(old: PrivateIpKit, scene: PrivateIpScene, run: Run) -> None:
    with closing(scene.server.ec2()) as client:
        vpc = client.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
        subnet = client.create_subnet(VpcId=vpc, CidrBlock="10.0.3.0/24")["Subnet"]["SubnetId"]
        client.create_network_interface(SubnetId=subnet, PrivateIpAddress=ADDRESS)
    assert run(old.quick_check()).health is Health.OK
    assert run(old.validate()) == []


def test_restore_in_other_subnet_fails_without_moving_address(
    scene: PrivateIpScene, agent: Agent, run: Run
) -> None:
    with pytest.raises(KitError, match="does not fall within the subnet's address range") as caught:
        run(scene.kit(agent, "db-02").restore())
    assert not isinstance(caught.value, Unanswered)
    assert scene.holders() == [scene.interfaces["db-01"]]


def test_permissions_are_scoped_to_interface_when_configured() -> None:
    arn = "arn:{partition}:ec2:{region}:{account}:network-interface/"
    address = IPv4Address(ADDRESS)
    named, _ = PrivateIpKit.permissions(PrivateIpParameters(address=address, interface=NO_INTERFACE))
    assert named.resources == (arn + NO_INTERFACE,)
    any_of_them, _ = PrivateIpKit.permissions(PrivateIpParameters(address=address))
    assert any_of_them.resources == (arn + "*",)
