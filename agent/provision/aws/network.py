"""Plans the security group rules between the nodes, the routing of the virtual IP, and the endpoint.

Invariants:
- A new rule admits only the address of another node, and only for traffic that no rule allows yet.
- No route is created or changed. The route kit creates the routes in the tagged tables.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_network
from itertools import permutations, product

from agent.config.model import Address
from agent.config.ports import NODE_TRAFFIC
from agent.doctor.cloud import VpcRouteTable
from agent.doctor.networks import is_allowed
from agent.guided.conventions import route_table_tag
from agent.guided.steps import StepError
from agent.provision.aws.account import Account
from agent.provision.aws.change import Change, plan_item
from agent.provision.aws.discovery import Host, Site
from agent.provision.aws.items.vpc import (
    RULE_PREFIX,
    Endpoint,
    Route,
    Rule,
    SourceCheck,
    TableTag,
    find_endpoints,
)
from agent.terminal import exits

_DESCRIPTIONS = {"messages": "messages, invitations"}  # A set-up recognizes its rules by their description.
ENDPOINT_EFFECT = (
    "A new endpoint drops the DynamoDB connections of every workload that uses the route table.\n"
    "Their requests then come from private addresses, which policies with aws:SourceIp do not match."
)


@dataclass(frozen=True)
class _Rule:
    """A security group rule that allows traffic from or to one address."""

    protocol: str
    ports: range
    purpose: str
    address: Address

    def place(self, group: str, direction: str, cluster: str) -> Rule:
        """Return the rule as an item of a security group."""
        block, description = str(ip_network(self.address)), f"{RULE_PREFIX}{cluster}: {self.purpose}"
        return Rule(group, direction, self.protocol, self.ports[0], self.ports[-1], block, description)


def plan_rules(site: Site, cluster: str, port: int) -> Iterator[Change]:
    """Plan the inbound rules, and the outbound rules if a group restricts outbound traffic."""
    hosts = (*site.nodes, *site.witnesses)
    members = Counter(group for host in hosts for group in host.interface.groups)
    missing: dict[tuple[str, str], dict[_Rule, None]] = {}
    usable: set[Rule] = set()
    for host, peer in permutations(hosts, 2):
        # A group that the nodes share is more likely to be the cluster's own.
        group = max(sorted(host.interface.groups), key=members.__getitem__)
        for direction, rule in product(("Ingress", "Egress"), _required_rules(site, host, peer, port=port)):
            usable.update(rule.place(candidate, direction, cluster) for candidate in host.interface.groups)
            if not _is_open(site, host, peer, direction, rule=rule):
                missing.setdefault((group, direction), {})[rule] = None
    traffic = {item.identity for item in usable}
    present = [item for item in site.rules if item.identity in traffic]
    if present or not missing:
        yield Change(
            f"{'earlier ' if missing else ''}security group rules between the nodes",
            existing=tuple(item for item in present if item in usable),
            borrowed=tuple(item for item in present if item not in usable),
        )
    for (group, direction), rules in missing.items():
        kind, preposition = ("inbound", "from") if direction == "Ingress" else ("outbound", "to")
        yield Change(
            f"{kind} rules in the security group {group}",
            detail=_describe_rules(list(rules), preposition),
            pending=tuple(rule.place(group, direction, cluster) for rule in rules),
        )


def _required_rules(site: Site, host: Host, peer: Host, *, port: int) -> Iterator[_Rule]:
    for traffic in NODE_TRAFFIC:
        if traffic.is_agent or (host in site.nodes and peer in site.nodes):
            purpose = _DESCRIPTIONS.get(traffic.purpose, traffic.purpose)
            yield _Rule(traffic.protocol, traffic.ports(port), purpose, peer.address)


def _is_open(site: Site, host: Host, peer: Host, direction: str, *, rule: _Rule) -> bool:
    groups = [site.groups[group] for group in host.interface.groups]
    entries = [
        entry for group in groups for entry in (group.incoming if direction == "Ingress" else group.outgoing)
    ]
    allowed = partial(is_allowed, entries, peer.interface, peer.address, protocol=rule.protocol)
    return all(allowed(port=number) for number in rule.ports)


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
        items = (SourceCheck(node.interface.id, node.instance, site.vpc),)
        pending, existing = (items, ()) if node.interface.checks_source else ((), items)
        summary = f"source/dest check off for {node.address} ({node.interface.id})"
        yield Change(summary, mark="~", pending=pending, existing=existing)


def plan_endpoints(account: Account, site: Site, cluster: str) -> Iterator[Change]:
    """Plan a DynamoDB gateway endpoint for each of the nodes' route tables that has none."""
    served = {table for item in find_endpoints(account, site.vpc) for table in item.get("RouteTableIds", ())}
    by_subnet = {subnet: table.id for table in site.tables.values() for subnet in table.subnets}
    main = next(table.id for table in site.tables.values() if table.main)
    for table in sorted({by_subnet.get(node.interface.subnet, main) for node in site.nodes}):
        item = Endpoint(f"kagemusha-{cluster}-{table}", site.vpc, table)
        if table in served and not item.find_ids(account):
            yield Change(item.describe(), borrowed=(item,))
        else:
            detail = f"{_describe_table(site.tables[table])}\n{ENDPOINT_EFFECT}"
            yield plan_item(item, exists=table in served, detail=detail)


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
    values = {table.id: table.tags.get(key) for table in site.tables.values()}
    # Another value of the tag excludes a table, unless it is selected.
    in_use = [
        table.id
        for table in site.tables.values()
        if (table.subnets or table.main) and values[table.id] is None
    ]
    tables = sorted({*(selected or in_use), *(table for table in values if values[table] == value)})
    untagged = [table for table in tables if site.tables[table].tags.get(key) != value]
    tags = [TableTag(table, key, value, site.tables[table].tags.get(key)) for table in tables]
    routes = [Route(table, str(ip_network(vip))) for table in tables]
    pending = (
        *(tag for tag in tags if tag.table in untagged),
        *(route for route in routes if route.destination not in site.tables[route.table].destinations),
    )
    return Change(
        f"tag {key}={value} on the route tables in which the agents route {vip}",
        detail="\n".join(_describe_table(site.tables[table]) for table in untagged),
        pending=pending,
        existing=tuple(item for item in (*tags, *routes) if item not in pending),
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
