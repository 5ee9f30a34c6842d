"""Chooses the `link` resource that detects the loss of the clients' interface.

With one comm path, a node that loses its interface is declared lost. A second path keeps that node alive, so
only third parties can show which end of the first path has failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from agent.aws import AwsError, AwsSession
from agent.config.model import Config
from agent.config.records import PLATFORM
from agent.config.toml.host_port import HostPort
from agent.config.toml.positions import quoted, show_key
from agent.core.ids import NodeId
from agent.doctor.checks import uses_aws
from agent.doctor.contract import FactUnavailableError
from agent.doctor.host_network import look_up_route, read_host_network
from agent.system.devices import device_with_address
from recovery_kits.link.targets import LinkTarget

MAX_TARGETS = 3
_ATTEMPTS = 3
_MAX_STEM_LENGTH = 58  # A tag has at most 63 characters.
_DNS_PORT = 53


def find_unwatched(config: Config) -> list[str]:
    """Return the hierarchies with an address that would stay on an owner without its first interface."""
    return [
        spec.name
        for spec in config.cluster.hierarchies
        if len(config.paths) > 1
        and len(spec.nodes) > 1
        and any(resource.is_address for resource in spec.resources)
        and all(resource.kit != "link" for resource in spec.resources)
    ]


async def find_targets(config: Config, node: NodeId) -> list[HostPort]:
    """Return hosts outside the cluster that answer this node through the first comm path's interface."""
    device = device_with_address(str(config.paths[0].addresses[node]))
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


def render_table(config: Config, name: str, targets: list[HostPort]) -> str:
    """Return the table of a hierarchy's `link` resource, with a placeholder if there are no targets."""
    reach = ", ".join(quoted(str(target)) for target in targets) or '"HOST:PORT"'
    return (
        f"[{show_key(('hierarchy', name, 'resource', link_tag(name)))}]\n"
        'kit = "link"\n'
        f"comm_path = {quoted(config.paths[0].name)}\n"
        f"reach = [{reach}]\n"
    )


def describe_missing_link(config: Config, name: str, targets: list[HostPort]) -> str:
    """Return a note with the table that a hierarchy lacks."""
    choice = "" if targets else ", with hosts outside the cluster that answer through that interface"
    return (
        f"{name} does not fail over if its owner loses only the interface of the comm path "
        f"{config.paths[0].name}. Once no node is older than 0.6.0, add this table{choice}:\n"
        + render_table(config, name, targets).rstrip()
    )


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
