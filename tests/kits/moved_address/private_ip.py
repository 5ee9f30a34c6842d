"""AWS setup for the tests of the `private-ip` kit."""

from contextlib import closing
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Any, ClassVar

from agent.aws import Machine
from recovery_kits.contract import ALWAYS, Authority, Aws, Site, Tools
from recovery_kits.private_ip import PrivateIpKit, PrivateIpParameters
from tests.aws_server import AwsServer, World
from tests.aws_server.world import IMAGE
from tests.kits.aws_harness import Agent, FixedIdentitySession, no_command
from tests.kits.moved_address.scene import DESCRIBE, MOVE

ADDRESS = "10.0.3.50"


@dataclass(frozen=True)
class PrivateIpScene:
    """A cluster with db-01 and db-03 in one subnet and db-02 in another zone. The address starts on db-01's
    eth0.
    """

    server: AwsServer
    world: World
    interfaces: dict[str, str]  # Node name -> id of the ENI behind its eth0.
    instances: dict[str, str]  # node -> instance id
    tag = "private-ip-app"
    taker = "db-03"
    operations: ClassVar = {
        MOVE: "ec2:AssignPrivateIpAddresses",
        DESCRIBE: "ec2:DescribeNetworkInterfaces",
    }

    def interface(self, node: str) -> str:
        """Return the id of the ENI behind the node's eth0."""
        return self.interfaces[node]

    def instance(self, node: str) -> str:
        """Return the node's EC2 instance id."""
        return self.instances[node]

    def holders(self, address: str = ADDRESS) -> list[str]:
        """Return the ids of the ENIs that have the address."""
        with closing(self.server.ec2()) as client:
            enis = client.describe_network_interfaces()["NetworkInterfaces"]
        return [
            eni["NetworkInterfaceId"]
            for eni in enis
            if address in [entry["PrivateIpAddress"] for entry in eni["PrivateIpAddresses"]]
        ]

    def holder(self) -> str:
        """Return the node whose eth0 has the address. It is read only once, because it may be moving."""
        holders = self.holders()
        (holder,) = (node for node, interface in self.interfaces.items() if [interface] == holders)
        return holder

    def kit(
        self,
        agent: Agent,
        node: str,
        authority: Authority = ALWAYS,
        peers: dict[str, tuple[str, ...]] | None = None,
        **changes: Any,
    ) -> PrivateIpKit:
        """Create the node's kit, which uses `agent`'s AWS session. `changes` overrides the default
        parameters.
        """
        site = Site(nodes=peers or {"db-01": ("10.0.3.4", "10.0.12.4"), "db-03": ("10.0.3.5",)})
        machine = Machine(
            instance_id=self.instances[node],
            region=self.world.region,
            availability_zone="",  # The kit reads the ENI's zone from EC2.
            interfaces={},
        )
        aws: Aws = FixedIdentitySession(agent.aws, machine)
        tools = Tools(
            tag=self.tag,
            node=node,
            run=no_command,
            aws=aws,
            authority=authority,
            site=site,
        )
        defaults: dict[str, Any] = {"address": IPv4Address(ADDRESS), "interface": self.interfaces[node]}
        return PrivateIpKit(PrivateIpParameters(**(defaults | changes)), tools)

    def late_kit(self, agent: Agent) -> PrivateIpKit:
        """Create db-01's kit, whose restore assigns the address again even though db-01 already has it."""
        return self.kit(agent, "db-01")


def make_scene(aws_server: AwsServer, world: World) -> PrivateIpScene:
    """Launch db-03 and assign the address to db-01 in the fake AWS, and clear the call journal."""
    interfaces = {node.name: node.interfaces[0].id for node in world.nodes}
    instances = {node.name: node.instance_id for node in world.nodes}
    with closing(aws_server.ec2()) as client:
        created = client.create_network_interface(
            SubnetId=world.subnets["db-01-0"], PrivateIpAddress="10.0.3.5"
        )
        interfaces["db-03"] = created["NetworkInterface"]["NetworkInterfaceId"]
        started = client.run_instances(
            ImageId=IMAGE,
            InstanceType="t3.medium",
            MinCount=1,
            MaxCount=1,
            NetworkInterfaces=[{"DeviceIndex": 0, "NetworkInterfaceId": interfaces["db-03"]}],
        )
        instances["db-03"] = started["Instances"][0]["InstanceId"]
        client.assign_private_ip_addresses(
            NetworkInterfaceId=interfaces["db-01"], PrivateIpAddresses=[ADDRESS]
        )
    aws_server.clear_calls_and_faults()
    return PrivateIpScene(aws_server, world, interfaces, instances)
