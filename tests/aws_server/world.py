"""The AWS resources of the reference cluster: a VPC, subnets, two nodes with two ENIs each, and route
tables.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from agent.mock.aws.server import resources
from tests.aws_server.metadata import Profile

if TYPE_CHECKING:
    from mypy_boto3_ec2 import EC2Client

REGION = "ap-northeast-1"
DESTINATION = "10.1.0.10/32"
IMAGE = resources.IMAGE
SUBNETS = {  # name -> (range, zone)
    "app-a": ("10.0.1.0/24", "a"),
    "app-c": ("10.0.4.0/24", "c"),
    "db-01-0": ("10.0.3.0/24", "a"),
    "db-01-1": ("10.0.12.0/24", "a"),
    "db-02-0": ("10.0.6.0/24", "c"),
    "db-02-1": ("10.0.14.0/24", "c"),
}
ADDRESSES = {"db-01": ("10.0.3.4", "10.0.12.4"), "db-02": ("10.0.6.4", "10.0.14.4")}


@dataclass(frozen=True)
class WorldInterface:
    """An ENI of the reference cluster, with its device name on the node."""

    id: str
    device: str
    mac: str
    address: str


@dataclass(frozen=True)
class WorldNode:
    """A node of the reference cluster and its EC2 instance."""

    name: str
    instance_id: str
    availability_zone: str
    interfaces: tuple[WorldInterface, ...]  # eth0, eth1


@dataclass(frozen=True)
class World:
    """The AWS resources of the reference cluster, with the IDs that moto assigned."""

    region: str
    vpc_id: str
    subnets: Mapping[str, str]  # name -> id
    route_tables: tuple[str, ...]  # The route tables of the subnets app-a and app-c.
    destination: str  # Both tables initially route this CIDR block to eth0 of db-01.
    nodes: tuple[WorldNode, ...]

    def node(self, name: str) -> WorldNode:
        """Return the node called `name`, or raise `KeyError`."""
        for node in self.nodes:
            if node.name == name:
                return node
        raise KeyError(name)

    def profile(self, name: str) -> Profile:
        """Return the instance metadata of the node called `name`."""
        node = self.node(name)
        return Profile(
            instance_id=node.instance_id,
            availability_zone=node.availability_zone,
            region=self.region,
            interfaces={interface.mac: interface.id for interface in node.interfaces},
        )

    def to_json(self) -> str:
        """Return the description as one line of JSON, which `msgspec.json.decode(line, type=World)` reads
        back.
        """
        return json.dumps(asdict(self))


def reference_world(client: EC2Client) -> World:
    """Create the reference cluster through `client`, whose region must be `REGION`."""
    vpc = client.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
    resources.admit_members(client, vpc)
    subnets = {name: _subnet(client, vpc, *where) for name, where in SUBNETS.items()}
    nodes = tuple(_node(client, name, subnets, addresses) for name, addresses in ADDRESSES.items())
    tables = tuple(_app_route_table(client, vpc, subnets[name]) for name in ("app-a", "app-c"))
    for table in tables:
        client.create_route(
            RouteTableId=table,
            DestinationCidrBlock=DESTINATION,
            NetworkInterfaceId=nodes[0].interfaces[0].id,
        )
    return World(REGION, vpc, subnets, tables, DESTINATION, nodes)


def with_instance(client: EC2Client, world: World, name: str, addresses: Sequence[str]) -> World:
    """Launch a new instance with `addresses` for node `name`, and return a copy of `world` that uses it."""
    new = _node(client, name, world.subnets, addresses)
    return replace(world, nodes=tuple(new if node.name == name else node for node in world.nodes))


def _subnet(client: EC2Client, vpc: str, cidr: str, zone: str) -> str:
    made = client.create_subnet(VpcId=vpc, CidrBlock=cidr, AvailabilityZone=f"{REGION}{zone}")
    return made["Subnet"]["SubnetId"]


def _app_route_table(client: EC2Client, vpc: str, subnet: str) -> str:
    table = client.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"]
    client.associate_route_table(RouteTableId=table, SubnetId=subnet)
    return table


def _node(client: EC2Client, name: str, subnets: Mapping[str, str], addresses: Sequence[str]) -> WorldNode:
    enis = [
        client.create_network_interface(SubnetId=subnets[f"{name}-{index}"], PrivateIpAddress=address)
        for index, address in enumerate(addresses)
    ]
    zone = f"{REGION}{SUBNETS[f'{name}-0'][1]}"
    ids = [created["NetworkInterface"]["NetworkInterfaceId"] for created in enis]
    instance = resources.launch_instance(client, name, ids)
    interfaces = tuple(
        WorldInterface(eni, f"eth{index}", made["NetworkInterface"]["MacAddress"], addresses[index])
        for index, (eni, made) in enumerate(zip(ids, enis, strict=True))
    )
    return WorldNode(name, instance["InstanceId"], zone, interfaces)
