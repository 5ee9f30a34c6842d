"""Builds the topology report from the configuration and the facts that the nodes have reported."""

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Interface, IPv6Interface

from agent.api.reports.topology import AddressView, RouteView, TopologyNode, TopologyReport
from agent.config.model import Config, ResourceSetup
from agent.core.ids import NodeId
from agent.server.backend.topology import ROUTE_KIT, Location, NodeFacts, Route

ADDRESS_PARAMETERS = {  # The parameters that can name the address, by kit. None of them can hold a secret.
    "ip": ("address",),
    "private-ip": ("address",),
    "elastic-ip": ("public_ip", "allocation_id"),
    "route": ("destination",),
    "transit-gateway-route": ("destination",),
    "route53": ("name",),
    "eni": ("interface",),
}


def topology_report(
    config: Config,
    facts: Mapping[NodeId, NodeFacts],
    locations: Mapping[NodeId, Location],
    *,
    arbiter_responded: bool = False,
) -> TopologyReport:
    """Combine the `facts` of the nodes that responded with the last known `locations` of all nodes."""
    return TopologyReport(
        nodes=[
            TopologyNode(
                name=name,
                zone=locations.get(name, Location()).zone,
                instance=locations.get(name, Location()).instance,
                paths=facts.get(name, NodeFacts()).paths,
            )
            for name in config.cluster.nodes
        ],
        addresses=list(_addresses(config, facts, locations)),
        arbiter_responded=arbiter_responded,
    )


def _addresses(
    config: Config, facts: Mapping[NodeId, NodeFacts], locations: Mapping[NodeId, Location]
) -> Iterator[AddressView]:
    nodes_by_target = {
        target: node for node, place in locations.items() for target in (place.instance, *place.interfaces)
    }
    for hierarchy in config.cluster.hierarchies:
        for setup in (config.resources[resource.tag] for resource in hierarchy.resources):
            if setup.kit not in ADDRESS_PARAMETERS:
                continue
            readings = {node: own.routes[setup.tag] for node, own in facts.items() if setup.tag in own.routes}
            reader = min(readings, key=lambda node: readings[node].age_s, default=None)
            yield AddressView(
                tag=setup.tag,
                kit=setup.kit,
                hierarchy=hierarchy.name,
                address=_address_of(setup),
                routes=_unread_routes(setup)
                if reader is None
                else [_route_view(route, nodes_by_target) for route in readings[reader].routes],
                read_by=reader or "",
                age_s=None if reader is None else readings[reader].age_s,
            )


def _address_of(setup: ResourceSetup) -> str:
    """Return a resource's address without a host prefix, or all of them if they differ between the nodes."""
    values = (
        next(filter(None, (getattr(parameters, key) for key in ADDRESS_PARAMETERS[setup.kit])), setup.tag)
        for parameters in setup.parameters.values()
    )
    texts = (str(value.ip if isinstance(value, IPv4Interface | IPv6Interface) else value) for value in values)
    return ", ".join(dict.fromkeys(text.removesuffix("/128" if ":" in text else "/32") for text in texts))


def _unread_routes(setup: ResourceSetup) -> list[RouteView]:
    if setup.kit != ROUTE_KIT:
        return []
    tables = dict.fromkeys(table for own in setup.parameters.values() for table in own.route_tables)
    return [RouteView(table=table, state="unknown") for table in tables]


def _route_view(route: Route, nodes_by_target: Mapping[str, NodeId]) -> RouteView:
    if route.target is None:
        return RouteView(table=route.table, state="no-route" if route.exists else "no-table")
    return RouteView(
        table=route.table,
        state="blackhole" if route.blackhole else "active",
        target=route.target,
        node=nodes_by_target.get(route.target, ""),
    )
