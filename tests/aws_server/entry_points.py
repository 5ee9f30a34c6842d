"""An Elastic IP, a hosted zone and a target group in the reference cluster's account."""

from collections.abc import Callable
from typing import Any

from tests.aws_server.world import REGION, World

NAME, PORT = "app.shop.example", 8000


class EntryPoints:
    """Three unused entry points. `call` takes a service, a boto3 method and its parameters."""

    def __init__(self, call: Callable[..., Any], world: World) -> None:
        self._call, self._world, vpc = call, world, world.vpc_id
        address = call("ec2", "allocate_address", Domain="vpc")
        self.public, self.allocation = address["PublicIp"], address["AllocationId"]
        self.zone = self.create_zone(VPC={"VPCRegion": REGION, "VPCId": vpc})
        tcp = {"Protocol": "TCP", "Port": PORT}
        groups = call("elbv2", "create_target_group", Name="web", VpcId=vpc, TargetType="instance", **tcp)
        self.group = groups["TargetGroups"][0]["TargetGroupArn"]
        self._subnets = [world.subnets[f"{node.name}-0"] for node in world.nodes]
        created = call("elbv2", "create_load_balancer", Name="web", Type="network", Subnets=self._subnets)
        balancer = created["LoadBalancers"][0]["LoadBalancerArn"]
        actions = [{"Type": "forward", "TargetGroupArn": self.group}]
        call("elbv2", "create_listener", LoadBalancerArn=balancer, DefaultActions=actions, **tcp)
        self.options = [f"--elastic-ip={self.public}", f"--dns-name={NAME}", "--target-group=web"]

    def create_zone(self, **parameters: Any) -> str:
        """Create a hosted zone for `NAME`, and return its ID."""
        parameters |= {"Name": NAME.partition(".")[2], "CallerReference": str(len(parameters))}
        return str(self._call("route53", "create_hosted_zone", **parameters)["HostedZone"]["Id"]).split("/")[
            -1
        ]

    def make_subnets_public(self) -> None:
        """Give the nodes' subnets an internet gateway, and VPC endpoints for the APIs."""
        call, vpc = self._call, self._world.vpc_id
        gateway = call("ec2", "create_internet_gateway")["InternetGateway"]["InternetGatewayId"]
        call("ec2", "attach_internet_gateway", InternetGatewayId=gateway, VpcId=vpc)
        table = call("ec2", "create_route_table", VpcId=vpc)["RouteTable"]["RouteTableId"]
        call("ec2", "create_route", RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", GatewayId=gateway)
        for subnet in self._subnets:
            call("ec2", "associate_route_table", RouteTableId=table, SubnetId=subnet)
        interface = {"VpcEndpointType": "Interface", "SubnetIds": self._subnets, "PrivateDnsEnabled": True}
        for api in ("dynamodb", "ec2", "elasticloadbalancing", "route53"):
            kind = (
                {"VpcEndpointType": "Gateway", "RouteTableIds": [table]} if api == "dynamodb" else interface
            )
            call("ec2", "create_vpc_endpoint", VpcId=vpc, ServiceName=f"com.amazonaws.{REGION}.{api}", **kind)

    def write_record(self, name: str, kind: str, value: str) -> None:
        """Create or replace a record in the hosted zone."""
        record = {"Name": name, "Type": kind, "TTL": 300, "ResourceRecords": [{"Value": value}]}
        batch = {"Changes": [{"Action": "UPSERT", "ResourceRecordSet": record}]}
        self._call("route53", "change_resource_record_sets", HostedZoneId=self.zone, ChangeBatch=batch)

    def point_at(self, name: str, port: int = PORT) -> None:
        """Let every entry point lead to a node."""
        call, node = self._call, self._world.node(name)
        association = {"AllocationId": self.allocation, "NetworkInterfaceId": node.interfaces[0].id}
        call("ec2", "associate_address", AllowReassociation=True, **association)
        self.write_record(NAME, "A", node.interfaces[0].address)
        targets = [{"Id": node.instance_id, "Port": port}]
        call("elbv2", "register_targets", TargetGroupArn=self.group, Targets=targets)

    def destinations(self) -> list[str]:
        """Return the private addresses to which the Elastic IP, the name and the group lead."""
        call = self._call
        (address,) = call("ec2", "describe_addresses", AllocationIds=[self.allocation])["Addresses"]
        records = call("route53", "list_resource_record_sets", HostedZoneId=self.zone)["ResourceRecordSets"]
        targets = call("elbv2", "describe_target_health", TargetGroupArn=self.group)[
            "TargetHealthDescriptions"
        ]
        nodes = {node.instance_id: node.interfaces[0].address for node in self._world.nodes}
        return [
            *filter(None, [address.get("PrivateIpAddress")]),
            *(record["ResourceRecords"][0]["Value"] for record in records if record["Type"] == "A"),
            *(nodes[target["Target"]["Id"]] for target in targets),
        ]
