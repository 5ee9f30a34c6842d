"""Tests of the problems that the `private-ip` kit's validation reports."""

from contextlib import closing
from ipaddress import IPv4Address

import pytest

from recovery_kits.private_ip import PrivateIpKit
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent
from tests.kits.moved_address.private_ip import ADDRESS, PrivateIpScene, make_scene
from tests.kits.moved_address.scene import Run

pytestmark = pytest.mark.slow

BOTH_ZONES: dict[str, tuple[str, ...]] = {"db-01": ("10.0.3.4",), "db-02": ("10.0.6.4", "10.0.14.4")}


@pytest.fixture
def scene(aws_server: AwsServer, world: World) -> PrivateIpScene:
    """Return the setup for the `private-ip` kit only, overriding the parametrized fixture."""
    return make_scene(aws_server, world)


def test_validate_reports_address_outside_local_subnet(scene: PrivateIpScene, agent: Agent, run: Run) -> None:
    first, *_ = run(scene.kit(agent, "db-02", peers=BOTH_ZONES).validate())
    subnet = f"{scene.world.subnets['db-02-0']} (10.0.6.0/24, ap-northeast-1c)"
    assert first.problem.startswith(
        f"{ADDRESS} cannot be assigned to {scene.interfaces['db-02']} "
        f"because it is outside the subnet {subnet}"
    )
    assert "use the route kit" in first.remedy


def test_validate_reports_peer_in_other_zone(scene: PrivateIpScene, agent: Agent, run: Run) -> None:
    (finding,) = run(scene.kit(agent, "db-01", peers=BOTH_ZONES).validate())
    assert finding.problem == (
        f"db-02 is in ap-northeast-1c, but the subnet of {ADDRESS} is in ap-northeast-1a"
    )
    assert "use the route kit" in finding.remedy


@pytest.mark.parametrize("address", ["10.0.3.0", "10.0.3.1", "10.0.3.3", "10.0.3.255"])
def test_validate_reports_address_reserved_by_aws(
    scene: PrivateIpScene, agent: Agent, run: Run, address: str
) -> None:
    (finding,) = run(scene.kit(agent, "db-01", address=IPv4Address(address)).validate())
    assert finding.problem.startswith(f"{address} is reserved by AWS")


def test_validate_reports_primary_address_of_interface(scene: PrivateIpScene, agent: Agent, run: Run) -> None:
    for node in ("db-01", "db-03"):
        (finding,) = run(scene.kit(agent, node, address=IPv4Address("10.0.3.5")).validate())
        assert finding.problem == (
            f"10.0.3.5 is the primary address of {scene.interfaces['db-03']} and cannot be moved"
        )


def test_validate_reports_address_held_by_non_node(
    old: PrivateIpKit, scene: PrivateIpScene, run: Run
) -> None:
    with closing(scene.server.ec2()) as client:
        made = client.create_network_interface(SubnetId=scene.world.subnets["db-01-0"])
        stranger = made["NetworkInterface"]["NetworkInterfaceId"]
        client.assign_private_ip_addresses(
            NetworkInterfaceId=stranger, PrivateIpAddresses=[ADDRESS], AllowReassignment=True
        )
    (finding,) = run(old.validate())
    assert finding.problem == (
        f"{ADDRESS} is assigned to {stranger} (attached to no instance), which "
        "does not belong to a node of this hierarchy"
    )
    assert f"unassign-private-ip-addresses --network-interface-id {stranger}" in finding.remedy


def test_validate_accepts_unknown_holder_while_peer_is_unidentified(
    scene: PrivateIpScene, agent: Agent, run: Run
) -> None:
    """The holder may be the unidentified node, whose comm paths use other addresses."""
    peers: dict[str, tuple[str, ...]] = {"db-03": ("10.0.3.5",), "db-04": ("192.168.0.4",)}
    assert run(scene.kit(agent, "db-03", peers=peers).validate()) == []


def test_validate_reports_interface_at_address_limit(
    new: PrivateIpKit, scene: PrivateIpScene, run: Run
) -> None:
    """A t3.medium allows six addresses per ENI, including the primary address."""
    more = [f"10.0.3.{host}" for host in range(60, 65)]
    with closing(scene.server.ec2()) as client:
        client.assign_private_ip_addresses(
            NetworkInterfaceId=scene.interfaces["db-03"], PrivateIpAddresses=more[:4]
        )
        assert run(new.validate()) == []
        client.assign_private_ip_addresses(
            NetworkInterfaceId=scene.interfaces["db-03"], PrivateIpAddresses=more[4:]
        )
    (finding,) = run(new.validate())
    assert finding.problem == (
        f"{scene.interfaces['db-03']} already has 6 addresses, the maximum per ENI for the type t3.medium"
    )
