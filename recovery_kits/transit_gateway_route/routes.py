"""Request and response handling for looking up one static route with SearchTransitGatewayRoutes."""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from typing import Any

Network = IPv4Network | IPv6Network
DELETED_STATES = frozenset({"deleting", "deleted"})


@dataclass(frozen=True)
class Route:
    """A static route in a transit gateway route table."""

    attachments: tuple[str, ...]  # One attachment ID, or none for a route that was created as a blackhole.
    state: str  # "active", "blackhole", or "pending" while AWS is applying a change.


def describe_mismatch(route: Route | None, attachment: str) -> str | None:
    """Describe the problem with `route`, or return None if it is active and points at `attachment`."""
    if route is None:
        return "has no static route to the destination"
    if route.attachments and route.attachments != (attachment,):
        return f"points at {', '.join(route.attachments)} instead of {attachment}"
    if route.state == "blackhole":
        return (
            f"has a blackhole route: {attachment} no longer exists"
            if route.attachments
            else "has a blackhole route, which drops the packets"
        )
    return None if route.state == "active" else f"has a route in state {route.state}"


def search_arguments(table: str, destination: Network) -> dict[str, Any]:
    """Return the SearchTransitGatewayRoutes arguments that find the static route to `destination`."""
    wanted = {"route-search.exact-match": str(destination), "type": "static"}
    filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
    return {"TransitGatewayRouteTableId": table, "Filters": filters}


def parse_route(response: Mapping[str, Any]) -> Route | None:
    """Return the first route in a SearchTransitGatewayRoutes response that is not being deleted, or None."""
    for entry in response.get("Routes", ()):
        if entry["State"] not in DELETED_STATES:
            targets = entry.get("TransitGatewayAttachments", ())
            return Route(tuple(target["TransitGatewayAttachmentId"] for target in targets), entry["State"])
    return None
