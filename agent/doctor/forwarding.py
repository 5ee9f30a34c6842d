"""Checks the VPC requirements of load balancers that forward packets or balance themselves."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, ip_address

from agent.config.model import Config
from agent.config.schema.balancer_pools import PoolTable
from agent.core.ids import NodeId
from agent.doctor import account
from agent.doctor.cloud import Cloud, PathInterface, SecurityGroup, SecurityGroupRule, VpcRouteTable
from agent.doctor.collect import describe_hosts
from agent.doctor.contract import (
    DoctorVerdict,
    FactUnavailableError,
    ok,
    problem,
    require_fact,
    unknown,
    warning,
)
from agent.doctor.networks import matches_port
from recovery_kits.contract import Aws
from recovery_kits.haproxy.parameters import HaproxyParameters
from recovery_kits.route.parameters import RouteParameters

_EPHEMERAL = range(1024, 65_536)


@dataclass(frozen=True)
class Backends:
    """The ENIs of one pool's backends by address, and their security groups."""

    interfaces: Mapping[str, PathInterface]
    groups: Mapping[str, SecurityGroup]


BackendFacts = Mapping[str, Backends | FactUnavailableError]  # Keyed by the name of a pool that uses NAT.


@dataclass(frozen=True)
class _Balancer:
    tag: str
    parameters: HaproxyParameters
    routes: Mapping[NodeId, Sequence[RouteParameters]]  # The route resources of its hierarchy.

    @property
    def addresses(self) -> list[IPv4Network]:
        return sorted({IPv4Network(endpoint.host) for endpoint in self.parameters.listen})

    def routes_to(self, address: IPv4Network) -> list[tuple[NodeId, RouteParameters]]:
        """Return the routes that may lead to `address`. The entries of a prefix list are unknown."""
        return [
            (node, route)
            for node, routes in self.routes.items()
            for route in routes
            if isinstance(route.destination, str) or address.network_address in route.destination
        ]


@dataclass(frozen=True)
class _Need:
    """Traffic that the security groups of one ENI must allow."""

    interface: PathInterface
    direction: str  # "ingress" or "egress"
    protocol: str
    ports: range
    remote: IPv4Network | str  # A network, or the ID of a prefix list.
    purpose: str


def _balancers(config: Config) -> Iterator[_Balancer]:
    for hierarchy in config.cluster.hierarchies:
        setups = [config.resources[resource.tag] for resource in hierarchy.resources]
        for setup in setups:
            parameters = next(iter(setup.parameters.values()), None)
            if isinstance(parameters, HaproxyParameters) and (
                parameters.self_balancing or parameters.pool.settings.forward != "proxy"
            ):
                routes = {
                    node: [other.parameters[node] for other in setups if other.kit == "route"]
                    for node in hierarchy.nodes
                }
                yield _Balancer(setup.tag, parameters, routes)


def is_used(config: Config) -> bool:
    """Return whether any load balancer forwards packets or balances itself."""
    return any(_balancers(config))


async def describe_backends(aws: Aws, config: Config, cloud: Cloud) -> BackendFacts:
    """Fetch the ENIs and security groups of the backends of each pool that uses NAT."""
    facts = dict[str, Backends | FactUnavailableError]()
    for pool in (balancer.parameters.pool for balancer in _balancers(config)):
        if (settings := pool.settings).forward != "nat":
            continue
        hosts = [ip_address(member.at.host) for member in settings.each_member() if not member.is_named]
        try:
            vpcs = settings.vpcs or tuple(require_fact(cloud.vpcs))
            tag = settings.tag if settings.members_by else None
            facts[pool.name] = Backends(*await describe_hosts(aws, vpcs, addresses=hosts, tag=tag))
        except FactUnavailableError as error:
            facts[pool.name] = error
    return facts


def check_routes(config: Config, cloud: Cloud, backends: BackendFacts) -> Iterator[DoctorVerdict]:
    """Check that a route resource moves each address, also in the route tables of NAT backends."""
    for balancer in _balancers(config):
        tag, pool = balancer.tag, balancer.parameters.pool
        vpc = cloud.interface(config.paths[0].addresses[next(iter(balancer.routes))]).vpc
        if pool.settings.forward == "direct":
            yield problem(
                f'{tag}: forward = "direct" needs an Ethernet segment, but the nodes are in {vpc}',
                f'set forward = "nat" in [pool.{pool.name}]',
            )
            continue
        for address in balancer.addresses:
            if not (routes := [route for _, route in balancer.routes_to(address)]):
                yield problem(
                    f"{tag}: no route resource of its hierarchy leads {address} to the owner",
                    f'add a resource with kit = "route" and destination = "{address}"',
                )
            elif pool.settings.forward == "nat":
                found = require_fact(backends[pool.name])
                yield from _check_backend_tables(balancer, address, routes, cloud=cloud, backends=found)
            else:
                yield ok(f"{tag}: a route resource leads {address} to the owner")


def _check_backend_tables(
    balancer: _Balancer,
    address: IPv4Network,
    routes: Sequence[RouteParameters],
    *,
    cloud: Cloud,
    backends: Backends,
) -> Iterator[DoctorVerdict]:
    tag, pool, tables = balancer.tag, balancer.parameters.pool, require_fact(cloud.tables)
    hosts_by_table = dict[str | None, list[str]]()
    for host in sorted({host for host, _ in _endpoints(pool.settings, backends)}):
        table_id = _table_of(backends.interfaces.get(host), tables.values())
        hosts_by_table.setdefault(table_id, []).append(host)
    if not hosts_by_table:
        yield unknown(f"{tag}: the pool {pool.name} has no running backend", "start one, and check again")
    for table_id, hosts in hosts_by_table.items():
        names = ", ".join(hosts)
        if table_id is None:
            yield unknown(
                f"{tag}: these backends are not addresses of ENIs in the nodes' VPCs: {names}",
                f"check manually that they admit {address}, and that they route it to the owner",
            )
        elif any(account.selects_table(route, tables[table_id]) for route in routes):
            yield ok(f"{tag}: the replies of {names} follow {address} through {table_id}")
        else:
            yield problem(
                f"{tag}: the replies of {names} cannot follow {address}, because no route resource "
                f"updates their route table {table_id}",
                f"add {table_id} to the route tables of the route resource",
            )


def _table_of(interface: PathInterface | None, tables: Iterable[VpcRouteTable]) -> str | None:
    if interface is None:
        return None
    candidates = [table for table in tables if table.vpc == interface.vpc]
    explicit = (table.id for table in candidates if interface.subnet in table.subnets)
    return next(explicit, None) or next((table.id for table in candidates if table.main), None)


def _endpoints(pool: PoolTable, backends: Backends) -> list[tuple[str, int]]:
    if pool.members_by is not None:
        return [(host, pool.port or 0) for host in backends.interfaces]
    return [(member.at.host, member.at.port) for member in pool.each_member()]


def check_groups(config: Config, cloud: Cloud, backends: BackendFacts) -> Iterator[DoctorVerdict]:
    """Check that the security groups allow forwarded connections, whichever side sends first after a move."""
    for balancer in _balancers(config):
        pool = balancer.parameters.pool
        found = require_fact(backends[pool.name]) if pool.settings.forward == "nat" else Backends({}, {})
        groups = {**require_fact(cloud.groups), **found.groups}
        protocol = "udp" if pool.settings.protocol == "udp" else "tcp"
        needs, verdicts = list[_Need](), list[DoctorVerdict]()
        for endpoint in balancer.parameters.listen:
            address = IPv4Network(endpoint.host)
            for node, route in balancer.routes_to(address):
                own, _ = account.route_target(config, cloud, node, route)
                clients = list(_client_needs(own, groups, protocol=protocol, port=endpoint.port))
                if not clients:
                    verdicts.append(
                        warning(
                            f"{balancer.tag}: no security group of {own.id} admits a CIDR block to "
                            f"{protocol.upper()} {endpoint.port}. A rule that names a group may not match "
                            "the traffic of a virtual address",
                            f"admit the clients by CIDR block in one of {', '.join(own.groups)}",
                        )
                    )
                needs += [*clients, *_nat_needs(own, address, pool.settings, found, protocol=protocol)]
        verdicts += filter(None, (_evaluate(balancer.tag, need, groups) for need in needs))
        yield from {verdict.remedy: verdict for verdict in verdicts}.values()
        if needs and not verdicts:
            yield ok(f"{balancer.tag}: the security groups allow its connections in both directions")


def _client_needs(
    own: PathInterface, groups: Mapping[str, SecurityGroup], *, protocol: str, port: int
) -> Iterator[_Need]:
    """Yield the outbound traffic to each network that may connect to `port`."""
    for rule in _rules(own, "ingress", groups):
        if matches_port(rule, protocol, port):
            for remote in (*rule.networks, *rule.prefix_lists):
                if isinstance(remote, IPv4Network | str):
                    yield _Need(own, "egress", protocol, _EPHEMERAL, remote, "replies to clients")


def _nat_needs(
    own: PathInterface, address: IPv4Network, pool: PoolTable, backends: Backends, *, protocol: str
) -> Iterator[_Need]:
    for host, port in _endpoints(pool, backends):
        if (interface := backends.interfaces.get(host)) is not None:
            ports, backend = range(port, port + 1), IPv4Network(host)
            yield _Need(interface, "ingress", protocol, ports, address, "requests from the virtual address")
            yield _Need(own, "egress", protocol, ports, backend, "requests to a backend")
            yield _Need(own, "ingress", protocol, _EPHEMERAL, backend, "replies from a backend")


def _rules(
    interface: PathInterface, direction: str, groups: Mapping[str, SecurityGroup]
) -> list[SecurityGroupRule]:
    attached = [groups[group_id] for group_id in interface.groups if group_id in groups]
    return [
        rule for group in attached for rule in (group.incoming if direction == "ingress" else group.outgoing)
    ]


def _evaluate(tag: str, need: _Need, groups: Mapping[str, SecurityGroup]) -> DoctorVerdict | None:
    """Return a verdict unless `need` is allowed. References to groups do not count for routed traffic."""
    rules, remote = _rules(need.interface, need.direction, groups), need.remote
    network = IPv4Network("0.0.0.0/0") if isinstance(remote, str) else remote
    certain = [
        rule
        for rule in rules
        if remote in rule.prefix_lists
        or any(isinstance(block, IPv4Network) and network.subnet_of(block) for block in rule.networks)
    ]
    if _covers_ports(certain, need):
        return None
    first, last = need.ports[0], need.ports[-1]
    ports = f"{need.protocol.upper()} {first}" + (f"-{last}" if last != first else "")
    text = f"{tag}: no {need.direction} rule of {need.interface.id} allows {need.purpose} ({remote}, {ports})"
    peer = "PrefixListIds=[{PrefixListId" if isinstance(remote, str) else "IpRanges=[{CidrIp"
    group = next(iter(need.interface.groups), "sg-…")
    remedy = (
        f"aws ec2 authorize-security-group-{need.direction} --group-id {group} --ip-permissions "
        f"'IpProtocol={need.protocol},FromPort={first},ToPort={last},{peer}={remote}}}]'"
    )
    if _covers_ports([*certain, *(rule for rule in rules if rule.prefix_lists)], need):
        return unknown(f"{text}, unless a prefix list contains those addresses", remedy)
    if need.ports == _EPHEMERAL:
        return warning(f"{text}, so after a move a connection stalls until its client sends", remedy)
    return problem(text, remedy)


def _covers_ports(rules: Sequence[SecurityGroupRule], need: _Need) -> bool:
    """Return whether `rules` together allow all ports of `need`. A gap can begin only after a rule's end."""
    starts = {need.ports[0], *(rule.to_port + 1 for rule in rules if rule.to_port is not None)}
    return all(
        any(matches_port(rule, need.protocol, port) for rule in rules)
        for port in starts
        if port in need.ports
    )
