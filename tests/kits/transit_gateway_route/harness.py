"""Harness for the `transit-gateway-route` kit: a node, and direct access to the transit gateway."""

from dataclasses import dataclass
from ipaddress import ip_network
from typing import Any

from agent.aws import Machine
from recovery_kits.contract import ALWAYS, Authority, Aws, Tools
from recovery_kits.transit_gateway_route import TransitGatewayRouteKit, TransitGatewayRouteParameters
from tests.aws_server import AwsServer, World
from tests.kits.aws_harness import Agent, FixedIdentitySession, KitDriver, no_command

__all__ = ["DESTINATION", "Agent", "Gateway", "Node"]

DESTINATION = "10.1.0.10/32"


class Gateway:
    """A transit gateway in the fake AWS, with one VPC attachment per node and two route tables. The caller
    must close it.
    """

    def __init__(self, server: AwsServer, world: World) -> None:
        self.server, self.world, self.client = server, world, server.ec2()
        self.id = self.client.create_transit_gateway()["TransitGateway"]["TransitGatewayId"]
        vpc = self.client.create_vpc(CidrBlock="10.9.0.0/16")["Vpc"]["VpcId"]
        subnet = self.client.create_subnet(VpcId=vpc, CidrBlock="10.9.1.0/24")["Subnet"]["SubnetId"]
        self.attachments = {
            "db-01": self._attach(self.id, world.vpc_id, world.subnets["db-01-0"]),
            "db-02": self._attach(self.id, vpc, subnet),
        }
        self.tables = tuple(self.table(self.id) for _ in range(2))
        server.clear_calls_and_faults()

    def table(self, gateway: str) -> str:
        """Create a route table in the given transit gateway and return its id."""
        created = self.client.create_transit_gateway_route_table(TransitGatewayId=gateway)
        return created["TransitGatewayRouteTable"]["TransitGatewayRouteTableId"]

    def route_targets(self, destination: str = DESTINATION) -> list[str | None]:
        """Return the attachment that each route table has for the destination, or None."""
        return [self._route_target(table, destination) for table in self.tables]

    def delete_route(self, table: str) -> None:
        """Delete the table's route outside the kit, as an operator would."""
        self.client.delete_transit_gateway_route(
            TransitGatewayRouteTableId=table, DestinationCidrBlock=DESTINATION
        )

    def operations(self) -> list[str]:
        """Return the AWS operations called since the call journal was last cleared."""
        return [call.operation for call in self.server.control.journal()]

    def close(self) -> None:
        """Close the EC2 client."""
        self.client.close()

    def _route_target(self, table: str, destination: str) -> str | None:
        found = self.client.search_transit_gateway_routes(
            TransitGatewayRouteTableId=table,
            Filters=[{"Name": "route-search.exact-match", "Values": [destination]}],
        )["Routes"]
        return found[0]["TransitGatewayAttachments"][0]["TransitGatewayAttachmentId"] if found else None

    def _attach(self, gateway: str, vpc: str, subnet: str) -> str:
        created = self.client.create_transit_gateway_vpc_attachment(
            TransitGatewayId=gateway, VpcId=vpc, SubnetIds=[subnet]
        )
        return created["TransitGatewayVpcAttachment"]["TransitGatewayAttachmentId"]


@dataclass
class Node(KitDriver):
    """The node `name` of the reference cluster, whose `transit-gateway-route` kit runs on `agent`'s event
    loop.
    """

    agent: Agent
    gateway: Gateway
    name: str
    authority: Authority = ALWAYS

    @property
    def attachment(self) -> str:
        """Return the id of the transit gateway attachment of the node's VPC."""
        return self.gateway.attachments[self.name]

    def kit(self, **changes: Any) -> TransitGatewayRouteKit:
        """Create a kit for both tables and this node's attachment. `changes` overrides the default
        parameters.
        """
        defaults: dict[str, Any] = {
            "destination": ip_network(DESTINATION),
            "route_tables": self.gateway.tables,
            "attachments": (self.attachment,),
        }
        node = self.gateway.world.node(self.name)
        machine = Machine(
            instance_id=node.instance_id,
            region=self.gateway.world.region,
            availability_zone=node.availability_zone,
            interfaces={},
        )
        aws: Aws = FixedIdentitySession(self.agent.aws, machine)
        tools = Tools(tag="transit", node=self.name, run=no_command, aws=aws, authority=self.authority)
        return TransitGatewayRouteKit(TransitGatewayRouteParameters(**(defaults | changes)), tools)
