"""A snapshot of the subnets, routes, NAT gateways, endpoints and DHCP options of the nodes' VPCs."""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any

from agent.doctor.contract import FactUnavailableError

Network = IPv4Network | IPv6Network
_TARGET_KEYS = (
    "NatGatewayId",
    "NetworkInterfaceId",
    "InstanceId",
    "TransitGatewayId",
    "VpcPeeringConnectionId",
    "EgressOnlyInternetGatewayId",
    "LocalGatewayId",
    "CarrierGatewayId",
    "CoreNetworkArn",
    "GatewayId",
)


@dataclass(frozen=True, kw_only=True)
class Subnet:
    """A subnet, with its availability zone and CIDR blocks."""

    id: str
    vpc: str
    zone: str
    blocks: tuple[Network, ...]


@dataclass(frozen=True, kw_only=True)
class VpcRoute:
    """A route of a VPC route table whose destination is a CIDR block."""

    destination: Network
    target: str  # The ID of a gateway, ENI or instance, or "local".
    is_blackhole: bool = False


@dataclass(frozen=True, kw_only=True)
class Forwarder:
    """A NAT gateway, or an ENI or instance that a route points to."""

    subnet: str | None  # None for a regional NAT gateway, which does not depend on one zone.
    is_available: bool = True
    is_public: bool = True  # Whether it has a public IPv4 address, which an internet gateway requires.


@dataclass(frozen=True, kw_only=True)
class VpcEndpoint:
    """An available gateway endpoint, which serves `tables`, or interface endpoint, which is in `subnets`."""

    id: str
    vpc: str
    service: str  # For example, "com.amazonaws.ap-northeast-1.ec2".
    tables: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    has_private_dns: bool = False


@dataclass(frozen=True, kw_only=True)
class DhcpOptions:
    """The DHCP option set of a VPC."""

    id: str
    resolvers: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Topology:
    """The resources through which nodes reach AWS. A field holds the error if it could not be fetched."""

    subnets: Mapping[str, Subnet] | FactUnavailableError
    nat_gateways: Mapping[str, Forwarder] | FactUnavailableError
    nat_instances: Mapping[str, Forwarder] | FactUnavailableError  # Keyed by the target of the route.
    endpoints: Mapping[str, VpcEndpoint] | FactUnavailableError
    dhcp_options: Mapping[str, DhcpOptions] | FactUnavailableError  # Keyed by VPC ID.


def parse_routes(table: Mapping[str, Any]) -> tuple[VpcRoute, ...]:
    """Parse the routes of one table in a DescribeRouteTables response, omitting those to prefix lists."""
    return tuple(
        VpcRoute(
            destination=ip_network(block, strict=False),
            target=next((entry[key] for key in _TARGET_KEYS if entry.get(key)), "an unknown target"),
            is_blackhole=entry.get("State") == "blackhole",
        )
        for entry in table.get("Routes", ())
        if (block := entry.get("DestinationCidrBlock") or entry.get("DestinationIpv6CidrBlock"))
    )


def parse_subnets(response: Mapping[str, Any]) -> dict[str, Subnet]:
    """Parse a DescribeSubnets response."""
    subnets = dict[str, Subnet]()
    for item in response["Subnets"]:
        ipv6_blocks = (entry.get("Ipv6CidrBlock") for entry in item.get("Ipv6CidrBlockAssociationSet", ()))
        blocks = tuple(ip_network(block) for block in (item.get("CidrBlock"), *ipv6_blocks) if block)
        subnets[item["SubnetId"]] = Subnet(
            id=item["SubnetId"], vpc=item["VpcId"], zone=item["AvailabilityZone"], blocks=blocks
        )
    return subnets


def parse_nat_gateways(response: Mapping[str, Any]) -> dict[str, Forwarder]:
    """Parse a DescribeNatGateways response."""
    return {
        item["NatGatewayId"]: Forwarder(
            subnet=None if item.get("AvailabilityMode") == "regional" else item["SubnetId"],
            is_available=item["State"] == "available",
            is_public=item.get("ConnectivityType") != "private",
        )
        for item in response["NatGateways"]
    }


def parse_nat_instances(response: Mapping[str, Any]) -> dict[str, Forwarder]:
    """Parse a DescribeNetworkInterfaces response. A primary ENI is also listed by its instance's ID."""
    found = dict[str, Forwarder]()
    for item in response["NetworkInterfaces"]:
        attachment, is_public = (
            item.get("Attachment") or {},
            bool(item.get("Association", {}).get("PublicIp")),
        )
        forwarder = found[item["NetworkInterfaceId"]] = Forwarder(
            subnet=item["SubnetId"], is_public=is_public
        )
        if attachment.get("InstanceId") and attachment.get("DeviceIndex") == 0:
            found[attachment["InstanceId"]] = forwarder
    return found


def parse_endpoints(response: Mapping[str, Any]) -> dict[str, VpcEndpoint]:
    """Parse a DescribeVpcEndpoints response, omitting endpoints that are not available."""
    return {
        item["VpcEndpointId"]: VpcEndpoint(
            id=item["VpcEndpointId"],
            vpc=item["VpcId"],
            service=item["ServiceName"],
            tables=tuple(item.get("RouteTableIds", ())),
            subnets=tuple(item.get("SubnetIds", ())),
            # With this option, clients inside the VPC use the gateway endpoint instead.
            has_private_dns=bool(item.get("PrivateDnsEnabled"))
            and not item.get("DnsOptions", {}).get("PrivateDnsOnlyForInboundResolverEndpoint"),
        )
        for item in response["VpcEndpoints"]
        if item["State"].lower() == "available"
    }


def parse_dhcp_options(response: Mapping[str, Any]) -> dict[str, DhcpOptions]:
    """Parse a DescribeDhcpOptions response into the option sets by ID."""
    return {
        item["DhcpOptionsId"]: DhcpOptions(
            id=item["DhcpOptionsId"],
            resolvers=tuple(
                resolver.strip()
                for option in item.get("DhcpConfigurations", ())
                if option["Key"] == "domain-name-servers"
                for value in option["Values"]
                for resolver in value["Value"].split(",")
            ),
        )
        for item in response["DhcpOptions"]
    }
