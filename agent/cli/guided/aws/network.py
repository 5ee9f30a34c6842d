"""Plans the security group rules between the nodes, and the routing of the virtual IP.

Invariants:
- A new rule admits only the address of another node, and only for traffic that no rule allows yet.
- No route is created or changed. The route kit creates the routes in the tagged tables.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_network
from itertools import permutations
from typing import Any

from agent.cli import exits
from agent.cli.guided.aws.account import Request
from agent.cli.guided.aws.change import Change
from agent.cli.guided.aws.discovery import Host, Site
from agent.cli.guided.conventions import route_table_tag
from agent.cli.guided.steps import StepError
from agent.config.model import Address
from agent.doctor.cloud import VpcRouteTable
from agent.doctor.networks import is_allowed
from recovery_kits.mirror.parameters import MirrorParameters

MIRROR_PORTS = range(MirrorParameters.port, MirrorParameters.port + 10)  # Each mirror needs its own port.


@dataclass(frozen=True)
class _Rule:
    """A security group rule that allows traffic from or to one address."""

    protocol: str
    ports: range
    purpose: str
    address: Address

    def permission(self, cluster: str) -> dict[str, Any]:
        """Return the rule as an element of EC2's `IpPermissions`."""
        ranges, key = ("IpRanges", "CidrIp") if self.address.version == 4 else ("Ipv6Ranges", "CidrIpv6")
        entry = {key: str(ip_network(self.address)), "Description": f"Kagemusha {cluster}: {self.purpose}"}
        ports = {"FromPort": self.ports[0], "ToPort": self.ports[-1]}
        return {"IpProtocol": self.protocol, **ports, ranges: [entry]}


def plan_rules(site: Site, cluster: str, port: int) -> Iterator[Change]:
    """Plan the inbound rules, and the outbound rules if a group restricts outbound traffic."""
    hosts = (*site.nodes, *site.witnesses)
    members = Counter(group for host in hosts for group in host.interface.groups)
    missing: dict[tuple[str, str], dict[_Rule, None]] = {}
    for host, peer in permutations(hosts, 2):
        # A group that the nodes share is more likely to be the cluster's own.
        group = max(sorted(host.interface.groups), key=members.__getitem__)
        for direction in ("Ingress", "Egress"):
            for rule in _missing_rules(site, host, peer, direction, port=port):
                missing.setdefault((group, direction), {})[rule] = None
    if not missing:
        yield Change("security group rules between the nodes")
    for (group, direction), rules in missing.items():
        parameters = {"GroupId": group, "IpPermissions": [rule.permission(cluster) for rule in rules]}
        request = Request(
            "ec2", f"AuthorizeSecurityGroup{direction}", parameters, "InvalidPermission.Duplicate"
        )
        kind, preposition = ("inbound", "from") if direction == "Ingress" else ("outbound", "to")
        yield Change(
            f"{kind} rules in the security group {group}",
            (request,),
            _describe_rules(list(rules), preposition),
        )


def _missing_rules(site: Site, host: Host, peer: Host, direction: str, *, port: int) -> Iterator[_Rule]:
    groups = [site.groups[group] for group in host.interface.groups]
    rules = [
        rule for group in groups for rule in (group.incoming if direction == "Ingress" else group.outgoing)
    ]
    required = [
        ("udp", range(port, port + 1), "heartbeats"),
        ("tcp", range(port, port + 1), "messages, invitations"),
    ]
    if host in site.nodes and peer in site.nodes:
        required.append(("tcp", MIRROR_PORTS, "mirrors"))
    for protocol, ports, purpose in required:
        allowed = partial(is_allowed, rules, peer.interface, peer.address, protocol=protocol)
        if not all(allowed(port=number) for number in ports):
            yield _Rule(protocol, ports, purpose, peer.address)


def _describe_rules(rules: Sequence[_Rule], preposition: str) -> str:
    addresses: dict[str, list[Address]] = {}
    for rule in rules:
        ports = f"{rule.ports[0]}-{rule.ports[-1]}" if len(rule.ports) > 1 else rule.ports[0]
        addresses.setdefault(f"{rule.protocol.upper()} {ports} ({rule.purpose})", []).append(rule.address)
    return "\n".join(
        f"{traffic} {preposition} {', '.join(sorted(map(str, peers)))}"
        for traffic, peers in addresses.items()
    )


def plan_source_dest_checks(site: Site) -> Iterator[Change]:
    """Plan to disable each node's source/dest check, which would drop packets for the virtual IP."""
    for node in site.nodes:
        parameters = {"NetworkInterfaceId": node.interface.id, "SourceDestCheck": {"Value": False}}
        request = Request("ec2", "ModifyNetworkInterfaceAttribute", parameters)
        summary = f"source/dest check off for {node.address} ({node.interface.id})"
        yield Change(summary, (request,) if node.interface.checks_source else (), mark="~")


def plan_route_tables(site: Site, cluster: str, vip: Address, selected: Sequence[str]) -> Change:
    """Plan the tag by which the route kit finds its tables: the `selected` ones, or else all that are in use.

    Raise StepError if the virtual IP cannot be routed to the nodes.
    """
    if unknown := [table for table in selected if table not in site.tables]:
        raise StepError(
            f"{site.vpc} has no route table {', '.join(unknown)}",
            f"its route tables are {', '.join(sorted(site.tables))}",
            exits.USAGE,
        )
    key, value = route_table_tag(cluster)
    _require_unused(site, vip, key)
    tables = sorted(
        set(selected) or {table.id for table in site.tables.values() if table.subnets or table.main}
    )
    untagged = [table for table in tables if site.tables[table].tags.get(key) != value]
    request = Request("ec2", "CreateTags", {"Resources": untagged, "Tags": [{"Key": key, "Value": value}]})
    return Change(
        f"tag {key}={value} on the route tables in which the agents route {vip}",
        (request,) if untagged else (),
        "\n".join(_describe_table(site.tables[table]) for table in untagged),
    )


def _require_unused(site: Site, vip: Address, tag_key: str) -> None:
    """Raise StepError if the virtual IP is inside the VPC, or has a route that is not this cluster's."""
    for block in site.blocks:
        if vip in block:
            raise StepError(
                f"the virtual IP {vip} is inside the CIDR block {block} of {site.vpc}, so a route cannot "
                "move it between the nodes",
                "choose an unused private address outside the VPC, here and in `kage init`",
                exits.USAGE,
            )
    own = {target for node in site.nodes for target in (node.interface.id, node.instance)}
    for table in site.tables.values():
        for route in table.routes:
            is_replaced_node = route.is_blackhole and tag_key in table.tags
            if route.destination == ip_network(vip) and route.target not in own and not is_replaced_node:
                raise StepError(
                    f"{table.id} already routes the virtual IP {vip} to {route.target}, which is not one of "
                    "the nodes",
                    "choose another address, here and in `kage init`, or delete that route if it is unused",
                )


def shadowed_routes(site: Site, vip: Address) -> list[str]:
    """Describe the routes to other networks that contain the virtual IP, except for default routes."""
    routes = (route for table in site.tables.values() for route in table.routes if vip in route.destination)
    return sorted(
        {
            f"{route.destination} ({route.target})"
            for route in routes
            if 0 < route.destination.prefixlen < vip.max_prefixlen
        }
    )


def _describe_table(table: VpcRouteTable) -> str:
    name = f" ({table.tags['Name']})" if table.tags.get("Name") else ""
    users = [*(["the main table"] if table.main else []), *sorted(table.subnets)]
    return f"{table.id}{name}: {', '.join(users) or 'no subnet'}"
