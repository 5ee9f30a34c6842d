"""Parsing of EC2 DescribeRouteTables responses, reduced to the route for one destination."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Annotated, Any, Self

from msgspec import Meta

TableId = Annotated[str, Meta(pattern=r"^rtb-[0-9a-f]{8,17}\Z", examples=["rtb-0123456789abcdef0"])]
# The keys that can name a route's target. The ENI comes first, because a route to an ENI also lists the ENI's
# instance, unless the instance is hidden from the calling account.
TARGET_KEYS = (
    "NetworkInterfaceId",
    "InstanceId",
    "GatewayId",
    "NatGatewayId",
    "TransitGatewayId",
    "VpcPeeringConnectionId",
    "EgressOnlyInternetGatewayId",
    "LocalGatewayId",
    "CarrierGatewayId",
    "CoreNetworkArn",
)


PROPAGATED = "EnableVgwRoutePropagation"  # The origin of a route propagated by a virtual private gateway.
TABLE_MISSING = (
    "does not exist"  # The table was deleted or its ID is wrong, which affects every node equally.
)


class PrefixListId(str):
    """The ID of a managed prefix list, such as pl-0123456789abcdef0."""

    __slots__ = ()

    def __new__(cls, text: str) -> Self:
        """Create the ID. Raises ValueError if `text` does not have the format of a prefix list ID."""
        if not re.fullmatch(r"pl-[0-9a-f]{8,17}", text):
            raise ValueError(text)
        return super().__new__(cls, text)


Destination = IPv4Network | IPv6Network | PrefixListId


@dataclass(frozen=True)
class RouteTable:
    """A VPC route table and the target of its route to the resource's destination."""

    id: str
    vpc: str = ""
    target: str | None = None  # The ID of an ENI or another target, or None if the table has no such route.
    blackhole: bool = False
    exists: bool = True
    instance: str = field(default="", compare=False)  # The instance of the target, if EC2 shows one.
    tags: Mapping[str, str] = field(default_factory=dict, compare=False)
    is_used: bool = field(default=True, compare=False)  # Whether it is the main table or has an association.
    is_main: bool = field(default=False, compare=False)
    subnets: tuple[str, ...] = field(default=(), compare=False)  # Those with an explicit association.

    def describe_mismatch(self, interface: str) -> str | None:
        """Return None if the route is active and points at `interface`, otherwise describe the problem."""
        if not self.exists:
            return TABLE_MISSING
        if self.target is None:
            return "has no route to the destination"
        if self.target != interface:
            return f"points at {self.target} instead of {interface}"
        return (
            "has a blackhole route: the ENI is detached or its instance is stopped"
            if self.blackhole
            else None
        )


def parse_tables(response: Mapping[str, Any], destination: Destination) -> dict[str, RouteTable]:
    """Parse the tables of a DescribeRouteTables response, keyed by ID."""
    tables = (_parse_table(entry, destination) for entry in response["RouteTables"])
    return {table.id: table for table in tables}


def destination_parameter(destination: Destination) -> dict[str, str]:
    """Return the argument that specifies `destination` in EC2's CreateRoute and ReplaceRoute calls."""
    if isinstance(destination, PrefixListId):
        return {"DestinationPrefixListId": destination}
    name = "DestinationCidrBlock" if destination.version == 4 else "DestinationIpv6CidrBlock"
    return {name: str(destination)}


def _parse_table(described: Mapping[str, Any], destination: Destination) -> RouteTable:
    associations = [
        association
        for association in described.get("Associations", ())
        if association.get("AssociationState", {}).get("State", "associated") in {"associating", "associated"}
    ]
    table = RouteTable(
        described["RouteTableId"],
        described.get("VpcId", ""),
        tags={tag["Key"]: tag.get("Value", "") for tag in described.get("Tags", ())},
        is_used=bool(described.get("Associations")),
        is_main=any(association.get("Main") for association in associations),
        subnets=tuple(association["SubnetId"] for association in associations if association.get("SubnetId")),
    )
    route = _find_route(described.get("Routes", ()), destination)
    if route is None:
        return table
    target = next((route[key] for key in TARGET_KEYS if route.get(key)), "an unknown target")
    return replace(
        table,
        target=target,
        blackhole=route.get("State") == "blackhole",
        instance=route.get("InstanceId", ""),
    )


def _find_route(routes: Iterable[Mapping[str, Any]], destination: Destination) -> Mapping[str, Any] | None:
    """Return the route to `destination`, or None.

    Routes propagated by a virtual private gateway are ignored, because a static route takes precedence over
    them.
    """
    return next(
        (
            route
            for route in routes
            if route.get("Origin") != PROPAGATED and _has_destination(route, destination)
        ),
        None,
    )


def _has_destination(route: Mapping[str, Any], destination: Destination) -> bool:
    if isinstance(destination, PrefixListId):
        return bool(route.get("DestinationPrefixListId") == destination)
    cidr = route.get("DestinationCidrBlock") or route.get("DestinationIpv6CidrBlock")
    # Compare parsed networks, because an IPv6 network has several textual forms.
    return cidr is not None and ip_network(cidr, strict=False) == destination
