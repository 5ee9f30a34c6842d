"""Derivation of the mock account that a configuration needs.

The account has every ID that the configuration or the user's policy names. Other IDs are derived from names,
so they are the same in every run.
"""

import hashlib
import json
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any

from agent.aws.policy import ArnScope, build_policy
from agent.config.model import Config
from agent.config.schema.fencing import Ec2Level
from agent.core.ids import NodeId
from agent.doctor.permissions import required_permissions
from agent.mock.aws.account import Account, Instance, Interface, RouteTable
from agent.mock.aws.policy_file import PolicyFile, read_policy
from agent.mock.aws.subnets import Subnets
from agent.mock.errors import MockError
from agent.system.devices import AUTO
from recovery_kits.route.parameters import RouteParameters

DEFAULT_ACCOUNT = "123456789012"
DEFAULT_REGION = "ap-northeast-1"


def plan_account(config: Config, policy_file: Path | None = None) -> Account:
    """Return the account for `config`, or raise `MockError`.

    The nodes' role has the policy in `policy_file`, or else the output of `kage iam-policy`.
    """
    required = required_permissions(config, None)
    policy = read_policy(policy_file, required) if policy_file else PolicyFile("")
    account = policy.account or DEFAULT_ACCOUNT
    region = config.aws.region or policy.region or DEFAULT_REGION
    routes: list[RouteParameters] = _parameters(config, "route")
    addresses = {node: _addresses(config, node) for node in config.node_names}
    subnets = Subnets(
        hosts=[address for node in addresses.values() for address in node],
        virtual=[ip.address.ip for ip in _parameters(config, "ip") if ip.address.version == 4],
        destinations=[route.destination for route in routes if isinstance(route.destination, IPv4Network)],
    )
    instances = _instances(config, addresses, subnets)
    client = subnets.add_spare()
    tables = _route_tables(config, instances, policy, subnets, first=client.network)
    generated = build_policy(required, ArnScope(account=account, region=region))
    return Account(
        id=account,
        region=region,
        vpc=next((route.vpc for route in routes if route.vpc), policy.vpc or _make_id("vpc", account)),
        ranges=subnets.ranges(),
        instances=instances,
        client=_interface(_make_id("eni", "client"), "eth0", client, subnets),
        route_tables=tables,
        arbiters=config.arbiters,
        policy=policy.text or json.dumps(generated),
        assumed_roles=tuple(sorted({route.role_arn for route in routes if route.role_arn})),
    )


def _parameters(config: Config, kit: str, node: NodeId | None = None) -> list[Any]:
    """Return the parameters of the kit's resources on `node`, or on all nodes."""
    return [
        parameters
        for setup in config.resources.values()
        for name, parameters in setup.parameters.items()
        if setup.kit == kit and node in (None, name)
    ]


def _addresses(config: Config, node: NodeId) -> list[IPv4Address]:
    """Return the node's distinct addresses, in the order of the comm paths."""
    found = []
    for path in config.paths:
        address = path.addresses.get(node) or config.guests.get(node, {}).get(path.name)
        if address is None or address in found:
            continue
        if not isinstance(address, IPv4Address) or address.is_loopback or address.is_link_local:
            raise MockError(
                f"{config.source}: comm_path.{path.name}.{node}: the mock VPC cannot use {address}",
                "it has only IPv4 addresses that EC2 can assign, such as 10.0.3.4",
            )
        found.append(address)
    return found


def _instances(
    config: Config, addresses: dict[NodeId, list[IPv4Address]], subnets: Subnets
) -> tuple[Instance, ...]:
    fenced = {
        node: target.instance
        for level in config.fencing_levels
        if isinstance(level, Ec2Level)
        for node, target in level.targets.items()
    }
    attached: set[str] = set()
    instances = []
    for node, hosts in addresses.items():
        interfaces = tuple(_interfaces(config, node, hosts, subnets, attached=attached))
        instance_id = fenced.get(node, _make_id("i", node))
        instances.append(Instance(name=node, id=instance_id, interfaces=interfaces))
    return tuple(instances)


def _interfaces(
    config: Config, node: NodeId, hosts: Sequence[IPv4Address], subnets: Subnets, *, attached: set[str]
) -> Iterator[Interface]:
    """Yield an interface for each address, and for each further device that the node's resources name.

    An ENI whose ID is in `attached` belongs to another node. The IDs that this node gets are added to it.
    """
    routes: list[RouteParameters] = _parameters(config, "route", node)
    named = {ip.device for ip in _parameters(config, "ip", node)}
    named |= {route.device for route in routes if not route.interface}
    devices = _name_devices(sorted(named - {AUTO, "lo"}), len(hosts))
    wanted = list(dict.fromkeys(route.interface for route in routes if route.interface))
    ids = [interface for interface in wanted if interface not in attached]
    attached.update(ids)
    devices += [f"eni{index}" for index in range(len(devices), len(ids))]
    for index, device in enumerate(devices):
        address = subnets.locate(hosts[index]) if index < len(hosts) else subnets.add_spare()
        interface_id = ids[index] if index < len(ids) else _make_id("eni", f"{node} {device}")
        yield _interface(interface_id, device, address, subnets)


def _name_devices(named: Sequence[str], minimum: int) -> list[str]:
    """Return at least `minimum` device names that include `named`. The others are eth0, eth1 and so on."""
    defaults = [f"eth{index}" for index in range(minimum)]
    others = [name for name in named if name not in defaults]
    # A further device such as eth2 is additional, whereas a name such as ens5 replaces a default.
    renamed = [name for name in others if not name.startswith("eth")]
    devices = [name if name in named or not renamed else renamed.pop(0) for name in defaults]
    return devices + [name for name in others if name not in devices]


def _interface(interface_id: str, device: str, address: IPv4Interface, subnets: Subnets) -> Interface:
    mac = f"0a:00:{address.ip.packed.hex(':')}"
    return Interface(
        id=interface_id, device=device, mac=mac, address=address, gateway=subnets.gateway(address)
    )


def _route_tables(
    config: Config, instances: Sequence[Instance], policy: PolicyFile, subnets: Subnets, *, first: IPv4Network
) -> tuple[RouteTable, ...]:
    """Return the listed tables, and one table for each search. The first table has the subnet `first`.

    Each route leads to the preferred node of its hierarchy, which therefore becomes the first owner.
    """
    listed = {table for route in _parameters(config, "route") for table in route.route_tables}
    unlisted = [table for table in policy.route_tables if table not in listed]
    interfaces = {instance.name: instance.interfaces for instance in instances}
    searches: dict[str | None, str] = {}
    tags: dict[str, dict[str, str]] = {}
    routes: dict[str, dict[str, str]] = {}
    setups = [
        (config.resources[resource.tag], hierarchy.nodes)
        for hierarchy in config.cluster.hierarchies
        for resource in hierarchy.resources
        if resource.kit == "route"
    ]
    for setup, nodes in setups:
        for node in nodes:
            route: RouteParameters = setup.parameters[node]
            search = route.route_tables_by
            if search and search not in searches:
                searches[search] = unlisted.pop(0) if unlisted else _make_id("rtb", search)
                tags[searches[search]] = dict([route.tag] if route.tag else [])
            for table in route.route_tables or [searches[search]]:
                target = _target(route, interfaces[node])
                routes.setdefault(table, {}).setdefault(str(route.destination), target)
    return tuple(
        RouteTable(
            id=table,
            subnet=subnets.add_spare().network if index else first,
            tags=tags.get(table, {}),
            routes=routes[table],
        )
        for index, table in enumerate(routes)
    )


def _target(route: RouteParameters, interfaces: Sequence[Interface]) -> str:
    matching = (interface for interface in interfaces if interface.device == route.device)
    return route.interface or next(matching, interfaces[0]).id


def _make_id(prefix: str, name: str) -> str:
    return f"{prefix}-0{hashlib.sha256(name.encode()).hexdigest()[:16]}"
