"""Tests specific to the `elastic-ip` kit."""

from contextlib import closing
from dataclasses import replace
from fnmatch import fnmatchcase
from ipaddress import IPv4Address
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, Machine
from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.contract import KitError, Unanswered
from recovery_kits.elastic_ip import ElasticIpKit, ElasticIpParameters
from tests.aws_server import AwsServer, Rule, World
from tests.kits.aws_harness import Agent, FixedIdentitySession
from tests.kits.moved_address.elastic_ip import ElasticIpScene, make_scene
from tests.kits.moved_address.scene import Run

pytestmark = pytest.mark.slow

ASSOCIATE, DESCRIBE = "ec2:AssociateAddress", "ec2:DescribeAddresses"
NO_ALLOCATION = "eipalloc-0123456789abcdef0"
NO_INTERFACE = "eni-0123456789abcdef0"


@pytest.fixture
def scene(aws_server: AwsServer, world: World) -> ElasticIpScene:
    """Return the setup for the `elastic-ip` kit only, overriding the parametrized fixture."""
    return make_scene(aws_server, world)


class NoMetadata(FixedIdentitySession):
    """An AWS session whose instance metadata service does not respond."""

    async def identity(self) -> Machine:
        raise AwsError(AwsFault.NETWORK, "instance metadata", "TimedOut", text="no answer")


def operations(scene: ElasticIpScene) -> list[str]:
    return [call.operation for call in scene.server.control.journal()]


def second_address(scene: ElasticIpScene, node: str, address: str) -> None:
    with closing(scene.server.ec2()) as client:
        client.assign_private_ip_addresses(
            NetworkInterfaceId=scene.interface(node), PrivateIpAddresses=[address]
        )


def test_restore_associates_unassociated_address(new: ElasticIpKit, scene: ElasticIpScene, run: Run) -> None:
    with closing(scene.server.ec2()) as client:
        client.disassociate_address(PublicIp=scene.public)
    assert run(new.quick_check()).why == f"{scene.public} is not associated with any ENI"
    run(new.restore())
    assert scene.association() == (scene.interface("db-02"), "10.0.6.4")


@pytest.mark.usefixtures("at_once")
def test_address_can_be_configured_by_public_ip(scene: ElasticIpScene, agent: Agent, run: Run) -> None:
    kit = scene.kit(agent, "db-02", allocation_id=None, public_ip=IPv4Address(scene.public))
    run(kit.restore())
    assert operations(scene) == [DESCRIBE, ASSOCIATE, DESCRIBE]
    assert scene.association() == (scene.interface("db-02"), "10.0.6.4")
    assert run(kit.quick_check()).health is Health.OK


def test_restore_associates_with_configured_private_address(
    scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    second_address(scene, "db-01", "10.0.3.60")
    kit = scene.kit(agent, "db-01", private_address=IPv4Address("10.0.3.60"))
    check = run(kit.quick_check())
    assert check.health is Health.FAILED
    assert check.why.endswith(
        f"is associated with 10.0.3.4 on {scene.interface('db-01')} instead of 10.0.3.60"
    )
    for _ in range(2):
        run(kit.restore())
        assert scene.association() == (scene.interface("db-01"), "10.0.3.60")
        assert run(kit.quick_check()).health is Health.OK


@pytest.mark.parametrize(
    "name", [{"allocation_id": NO_ALLOCATION}, {"allocation_id": None, "public_ip": IPv4Address("192.0.2.1")}]
)
def test_nonexistent_address_fails_restore_check_and_validate(
    scene: ElasticIpScene, agent: Agent, run: Run, name: dict[str, Any]
) -> None:
    kit = scene.kit(agent, "db-02", **name)
    with pytest.raises(KitError, match="eip-app: restore: ") as caught:
        run(kit.restore())
    assert not isinstance(caught.value, Unanswered)
    check = run(kit.quick_check())
    assert check.health is Health.FAILED
    assert "is not an Elastic IP of this account in this region" in check.why
    assert check.everywhere
    (finding,) = run(kit.validate())
    assert finding.remedy == "`aws ec2 describe-addresses` lists the existing addresses"


def test_validate_reports_unattached_interface(scene: ElasticIpScene, agent: Agent, run: Run) -> None:
    with closing(scene.server.ec2()) as client:
        made = client.create_network_interface(SubnetId=scene.world.subnets["db-02-0"])
    scene.server.control.catch_up()
    loose = made["NetworkInterface"]["NetworkInterfaceId"]
    (finding,) = run(scene.kit(agent, "db-02", interface=loose).validate())
    assert (
        finding.problem == f"{loose} is attached to no instance, but this node is {scene.instance('db-02')}"
    )


def test_validate_reports_other_problems_during_metadata_outage(
    scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    kit = scene.kit(agent, "db-02", private_address=IPv4Address("10.0.6.77"))
    kit.tools = replace(kit.tools, aws=NoMetadata(agent.aws, scene.machine("db-02")))
    unknown, lacking = run(kit.validate())
    assert (unknown.certain, lacking.certain) == (False, True)
    assert unknown.problem.startswith("instance metadata: ")
    assert lacking.problem.startswith("10.0.6.77 is not an address of")


def test_validate_reports_missing_device(scene: ElasticIpScene, agent: Agent, run: Run) -> None:
    (finding,) = run(scene.kit(agent, "db-02", interface=None, device="eth9").validate())
    assert (finding.certain, finding.remedy) == (True, "correct `device` for this node")
    assert "the network device eth9 does not exist" in finding.problem


def test_validate_checks_permission_without_authority(scene: ElasticIpScene, agent: Agent, run: Run) -> None:
    class Never:
        def ms_left(self) -> int:
            return 0

    kit = scene.kit(agent, "db-02", Never())
    assert run(kit.validate()) == []
    denied = Rule(operation=ASSOCIATE, fault="error", status=403, code="UnauthorizedOperation")
    scene.server.control.set_faults(denied)
    (finding,) = run(kit.validate())
    assert finding.remedy == "grant ec2:AssociateAddress to the node's role"
    assert (finding.access, finding.code) == (True, "denied")


def test_validate_reports_private_address_missing_from_interface(
    scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    kit = scene.kit(agent, "db-02", private_address=IPv4Address("10.0.6.77"))
    (finding,) = run(kit.validate())
    interface = scene.interface("db-02")
    assert finding.problem == f"10.0.6.77 is not an address of {interface}, which has 10.0.6.4"
    assert finding.remedy.endswith(
        f"assign-private-ip-addresses --network-interface-id {interface} --private-ip-addresses 10.0.6.77"
    )
    with pytest.raises(KitError, match="doesn't have the private address"):
        run(kit.restore())


def test_public_ip_and_allocation_id_resolve_to_same_managed_object(
    new: ElasticIpKit, scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    by_address = scene.kit(agent, "db-02", allocation_id=None, public_ip=IPv4Address(scene.public))
    assert run(by_address.touches_here()) == run(new.touches_here())


def test_validate_reports_other_elastic_ip_that_would_be_displaced(
    new: ElasticIpKit, scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    with closing(scene.server.ec2()) as client:
        other = client.allocate_address(Domain="vpc")
        made = client.associate_address(
            AllocationId=other["AllocationId"], NetworkInterfaceId=scene.interface("db-02")
        )
    (finding,) = run(new.validate())
    assert f"{other['PublicIp']} ({other['AllocationId']})" in finding.problem
    assert finding.remedy.endswith(f"disassociate-address --association-id {made['AssociationId']}")
    second_address(scene, "db-02", "10.0.6.60")
    beside = scene.kit(agent, "db-02", private_address=IPv4Address("10.0.6.60"))
    assert run(beside.validate()) == []


def test_validate_reports_vpc_without_internet_gateway(
    new: ElasticIpKit, scene: ElasticIpScene, run: Run
) -> None:
    with closing(scene.server.ec2()) as client:
        (gateway,) = client.describe_internet_gateways()["InternetGateways"]
        client.detach_internet_gateway(
            InternetGatewayId=gateway["InternetGatewayId"], VpcId=scene.world.vpc_id
        )
    (finding,) = run(new.validate())
    assert finding.problem.startswith(f"{scene.world.vpc_id} has no internet gateway")


def test_validate_reports_ec2_classic_address(scene: ElasticIpScene, agent: Agent, run: Run) -> None:
    with closing(scene.server.ec2()) as client:
        old = client.allocate_address(Domain="standard")["PublicIp"]
    (finding,) = run(scene.kit(agent, "db-02", allocation_id=None, public_ip=IPv4Address(old)).validate())
    assert "standard" in finding.problem


def test_declared_permissions_match_calls_made_with_public_ip(
    scene: ElasticIpScene, agent: Agent, run: Run
) -> None:
    kit = scene.kit(agent, "db-02", allocation_id=None, public_ip=IPv4Address(scene.public))
    for action in (kit.validate, kit.restore, kit.quick_check, kit.recover, kit.reassert, kit.remove):
        run(action())
    permitted = {each for one in ElasticIpKit.permissions(kit.parameters) for each in one.actions}
    assert set(operations(scene)) == permitted


def test_permissions_are_scoped_to_address_and_interface() -> None:
    arn = "arn:{partition}:ec2:{region}:{account}:"
    named = ElasticIpParameters(allocation_id=NO_ALLOCATION, interface=NO_INTERFACE)
    address, interface, _ = ElasticIpKit.permissions(named)
    assert address.resources == (f"{arn}elastic-ip/{NO_ALLOCATION}",)
    assert interface.resources == (f"{arn}network-interface/{NO_INTERFACE}",)
    address, interface, _ = ElasticIpKit.permissions(ElasticIpParameters(public_ip=IPv4Address("192.0.2.1")))
    assert address.resources == (f"{arn}elastic-ip/*",)
    assert address.conditions == {"StringEquals": {"ec2:PublicIpAddress": "192.0.2.1"}}
    assert fnmatchcase(f"{arn}network-interface/{NO_INTERFACE}", interface.resources[0])


def test_exactly_one_of_allocation_id_and_public_ip_is_required() -> None:
    with pytest.raises(BadParameter, match="allocation_id: missing"):
        ElasticIpParameters()
    with pytest.raises(BadParameter, match="public_ip: cannot be combined with allocation_id"):
        ElasticIpParameters(allocation_id=NO_ALLOCATION, public_ip=IPv4Address("192.0.2.1"))
