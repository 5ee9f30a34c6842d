"""AWS setup for the tests of the `elastic-ip` kit."""

from contextlib import closing
from dataclasses import dataclass
from typing import Any, ClassVar

from agent.aws import Machine
from recovery_kits.contract import ALWAYS, Authority, Aws, Tools
from recovery_kits.elastic_ip import ElasticIpKit, ElasticIpParameters
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent, FixedIdentitySession, no_command
from tests.kits.moved_address.scene import DESCRIBE, MOVE


@dataclass(frozen=True)
class ElasticIpScene:
    """The reference cluster with an internet gateway, and an Elastic IP associated with db-01's eth0."""

    server: AwsServer
    world: World
    allocation: str
    public: str
    tag = "eip-app"
    taker = "db-02"
    operations: ClassVar = {MOVE: "ec2:AssociateAddress", DESCRIBE: "ec2:DescribeAddresses"}

    def interface(self, node: str) -> str:
        """Return the id of the ENI behind the node's eth0."""
        return self.world.node(node).interfaces[0].id

    def instance(self, node: str) -> str:
        """Return the node's EC2 instance id."""
        return self.world.node(node).instance_id

    def machine(self, node: str) -> Machine:
        """Return the identity that the node's instance metadata would report."""
        known = self.world.node(node)
        return Machine(
            instance_id=known.instance_id,
            region=self.world.region,
            availability_zone=known.availability_zone,
            interfaces={},
        )

    def association(self) -> tuple[str, str]:
        """Return the ENI and the private address that the Elastic IP is associated with, or empty strings."""
        with closing(self.server.ec2()) as client:
            (address,) = client.describe_addresses(AllocationIds=[self.allocation])["Addresses"]
        return address.get("NetworkInterfaceId", ""), address.get("PrivateIpAddress", "")

    def holder(self) -> str:
        """Return the node that has the Elastic IP. It is read only once, because it may be moving."""
        associated_eni, _ = self.association()
        (holder,) = (
            node.name for node in self.world.nodes if associated_eni in [eni.id for eni in node.interfaces]
        )
        return holder

    def kit(self, agent: Agent, node: str, authority: Authority = ALWAYS, **changes: Any) -> ElasticIpKit:
        """Create the node's kit, which uses `agent`'s AWS session. `changes` overrides the default
        parameters.
        """
        defaults = {"allocation_id": self.allocation, "interface": self.interface(node)}
        aws: Aws = FixedIdentitySession(agent.aws, self.machine(node))
        tools = Tools(tag=self.tag, node=node, run=no_command, aws=aws, authority=authority)
        return ElasticIpKit(ElasticIpParameters(**(defaults | changes)), tools)

    def late_kit(self, agent: Agent) -> ElasticIpKit:
        """Create a kit for db-01's second ENI, because a restore to the first ENI would change nothing."""
        return self.kit(agent, "db-01", interface=self.world.node("db-01").interfaces[1].id)


def make_scene(aws_server: AwsServer, world: World) -> ElasticIpScene:
    """Create the gateway and the Elastic IP in the fake AWS, and clear the call journal."""
    with closing(aws_server.ec2()) as client:
        gateway = client.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
        client.attach_internet_gateway(InternetGatewayId=gateway, VpcId=world.vpc_id)
        allocated = client.allocate_address(Domain="vpc")
        scene = ElasticIpScene(aws_server, world, allocated["AllocationId"], allocated["PublicIp"])
        client.associate_address(AllocationId=scene.allocation, NetworkInterfaceId=scene.interface("db-01"))
    aws_server.clear_calls_and_faults()
    return scene
