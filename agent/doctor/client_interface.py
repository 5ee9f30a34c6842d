"""Chooses the `link` resource that detects the loss of the clients' interface.

With one comm path, a node that loses its interface is declared lost. A second path keeps that node alive, so
only third parties can show which end of the clients' path has failed.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from agent.aws import AwsError, AwsSession
from agent.config.model import Config, PathAddresses
from agent.config.records import PLATFORM
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import quoted, show_key
from agent.core.ids import NodeId
from agent.doctor.checks import uses_aws
from agent.doctor.contract import FactUnavailableError
from agent.doctor.host_network import look_up_route, read_host_network
from agent.system.devices import AUTO, device_with_address
from recovery_kits.link.targets import LinkTarget

MAX_TARGETS = 3
_ATTEMPTS = 3
_MAX_STEM_LENGTH = 58  # A tag has at most 63 characters.
_DNS_PORT = 53


def find_unwatched(config: Config) -> list[str]:
    """Return the hierarchies with an address that would stay on an owner without the clients' interface."""
    return [
        spec.name
        for spec in config.cluster.hierarchies
        if len(config.paths) > 1
        and len(spec.nodes) > 1
        and any(resource.is_address for resource in spec.resources)
        and all(resource.kit != "link" for resource in spec.resources)
    ]


def find_client_path(config: Config, name: str, node: NodeId) -> PathAddresses | None:
    """Return the comm path on the interface of a hierarchy's addresses, or None if it carries no path.

    `node` is this node. A hierarchy that is not configured yet will use the preferred path's interface.
    """
    devices = set[str]()
    for spec in config.cluster.hierarchies:
        for resource in spec.resources:
            if spec.name == name and resource.is_address:
                by_node = config.resources[resource.tag].parameters
                parameters = by_node.get(node) or next(iter(by_node.values()))
                devices.add(getattr(parameters, "device", None) or "lo")
    devices.discard("lo")  # Such a resource does not determine where the clients' packets arrive.
    if not devices or AUTO in devices:
        return config.paths[0]
    own_paths = (path for path in config.paths if node in path.addresses)
    return next(
        (path for path in own_paths if device_with_address(str(path.addresses[node])) in devices), None
    )


async def find_targets(config: Config, node: NodeId, path: PathAddresses) -> list[HostPort]:
    """Return hosts outside the cluster that answer this node through a comm path's interface."""
    device = device_with_address(str(path.addresses[node]))
    if device is None or device == "lo":
        return []
    is_on_aws = uses_aws(config) or config.records.get(PLATFORM) == "aws"
    # The Amazon resolver is no evidence, because it bypasses security groups and network ACLs.
    services = await _list_aws_endpoints(config) if is_on_aws else _list_resolvers(config, node)
    candidates = list(dict.fromkeys([*services, *config.isolation_check]))
    results = await asyncio.gather(*(_answers_through(config, target, device) for target in candidates))
    return [target for target, answers in zip(candidates, results, strict=True) if answers][:MAX_TARGETS]


def link_tag(name: str) -> str:
    """Return the tag of the `link` resource of the hierarchy `name`."""
    return f"{name[:_MAX_STEM_LENGTH]}-link"


def render_table(name: str, path: PathAddresses, targets: list[HostPort]) -> str:
    """Return the table of a hierarchy's `link` resource, with a placeholder if there are no targets."""
    reach = ", ".join(quoted(str(target)) for target in targets) or '"HOST:PORT"'
    return (
        f"[{show_key(('hierarchy', name, 'resource', link_tag(name)))}]\n"
        'kit = "link"\n'
        f"comm_path = {quoted(path.name)}\n"
        f"reach = [{reach}]\n"
    )


def describe_missing_link(name: str, path: PathAddresses, targets: list[HostPort]) -> str:
    """Return a note with the table that a hierarchy lacks."""
    choice = "" if targets else ", with hosts outside the cluster that answer through that interface"
    return (
        f"{name} does not fail over if its owner loses only the interface of the comm path "
        f"{path.name}. Add this table{choice}:\n" + render_table(name, path, targets).rstrip()
    )


async def describe_missing_links(config: Config, node: NodeId) -> list[str]:
    """Return a note for each hierarchy that needs a `link` resource."""
    notes = []
    targets = dict[str, list[HostPort]]()  # By comm path.
    for name in find_unwatched(config):
        if (path := find_client_path(config, name, node)) is None:
            continue
        if path.name not in targets:
            targets[path.name] = await find_targets(config, node, path)
        notes.append(describe_missing_link(name, path, targets[path.name]))
    return notes


async def _list_aws_endpoints(config: Config) -> list[HostPort]:
    endpoints = []
    with closing(AwsSession(config.aws.region)) as aws, suppress(AwsError, ValueError):
        for service in ("ec2", "dynamodb"):
            url = urlsplit((await aws.load(service)).transport.first_hop())
            if url.hostname:
                endpoints.append(HostPort(url.hostname, url.port or (80 if url.scheme == "http" else 443)))
    return endpoints


def _list_resolvers(config: Config, node: NodeId) -> Iterator[HostPort]:
    resolvers = read_host_network(config, node).resolvers
    if not isinstance(resolvers, FactUnavailableError):
        yield from (HostPort(address, _DNS_PORT) for address in resolvers.addresses)


async def _answers_through(config: Config, endpoint: HostPort, device: str) -> bool:
    """Return whether an endpoint is a third party that is routed through `device`, and answers."""
    target = LinkTarget(endpoint)
    for _ in range(_ATTEMPTS):
        with suppress(OSError, FactUnavailableError):
            address = ip_address(await target.resolve())
            is_node = any(address in path.addresses.values() for path in config.paths)
            if is_node or address.is_link_local:
                return False
            if (await asyncio.to_thread(look_up_route, address)).get("dev") != device:
                return False
            if await target.is_reachable():
                return True
    return False
