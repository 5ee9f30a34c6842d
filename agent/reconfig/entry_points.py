"""The addresses, routes, DNS names, ports and exports through which clients reach a resource."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import pairwise
from typing import Any, NamedTuple

from agent.config.model import ResourceSetup
from agent.core.ids import NodeId
from recovery_kits.registry import kits

_PUBLISHED_PORT = re.compile(r"(?:-p[= ]?|--publish[= ])(?:(\S*):)?([0-9-]+):[0-9-]+(/udp)?")


class EntryPoint(NamedTuple):
    """One way in which clients reach a service."""

    kind: str
    name: str
    # The clients that it serves: a listening address, a route table or a network. None stands for all.
    scope: str | IPv4Network | IPv6Network | None = None

    def __str__(self) -> str:
        """Return the entry point in a notation that needs no translation."""
        return self.name if self.scope is None else f"{self.name} ({self.scope})"

    def covers(self, other: EntryPoint) -> bool:
        """Return whether this entry point serves every client of `other`."""
        if (self.kind, self.name) != (other.kind, other.name):
            return False
        if isinstance(self.scope, IPv4Network) and isinstance(other.scope, IPv4Network):
            return other.scope.subnet_of(self.scope)
        if isinstance(self.scope, IPv6Network) and isinstance(other.scope, IPv6Network):
            return other.scope.subnet_of(self.scope)
        return self.scope in {None, other.scope}


def find_entry_points(setup: ResourceSetup, node: NodeId) -> list[EntryPoint]:
    """Return the entry points that a resource's parameters state for `node`."""
    kit = kits()[setup.kit]
    parameters = setup.parameters[node]
    found = [EntryPoint("address", str(address)) for address in kit.answers_on(parameters)]
    if setup.kit in _FINDERS:
        return [*found, *_FINDERS[setup.kit](parameters)]
    return [*found, *(EntryPoint("route", str(network)) for network in kit.leads(parameters))]


def _of_routes(parameters: Any) -> Iterator[EntryPoint]:
    for table in parameters.route_tables or [None]:  # A search may find any table.
        yield EntryPoint("route", str(parameters.destination), table)


def _of_elastic_ip(parameters: Any) -> Iterator[EntryPoint]:
    yield EntryPoint("elastic-ip", str(parameters.allocation_id or parameters.public_ip))


def _of_interface(parameters: Any) -> Iterator[EntryPoint]:
    yield EntryPoint("eni", parameters.interface)


def _of_record(parameters: Any) -> Iterator[EntryPoint]:
    name = parameters.name.lower().rstrip(".")
    yield EntryPoint("record", name, f"{parameters.record_type}, {parameters.hosted_zone_id}")


def _of_target_groups(parameters: Any) -> Iterator[EntryPoint]:
    for group in parameters.target_groups:
        yield EntryPoint("target", group, f"TCP {parameters.port}")


def _of_responder(parameters: Any) -> Iterator[EntryPoint]:
    yield EntryPoint("port", f"TCP {parameters.port}", _specific_host(str(parameters.address or "")))


def _of_balancer(parameters: Any) -> Iterator[EntryPoint]:
    for endpoint in parameters.listen:
        protocol = "TCP" if parameters.tcp_endpoints else "UDP"
        if parameters.certificates is not None and endpoint.port != 80:
            protocol = "TLS"
        yield EntryPoint("port", f"{protocol} {endpoint.port}", _specific_host(endpoint.host))


def _of_database(parameters: Any) -> Iterator[EntryPoint]:
    if parameters.port:
        yield EntryPoint("database", f"TCP {parameters.port}")


def _of_container(parameters: Any) -> Iterator[EntryPoint]:
    for option, following in pairwise([*parameters.options, ""]):
        if match := _PUBLISHED_PORT.match(f"{option} {following}"):
            protocol = "UDP" if match[3] else "TCP"
            yield EntryPoint("port", f"{protocol} {match[2]}", _specific_host(match[1] or ""))


def _of_exports(parameters: Any) -> Iterator[EntryPoint]:
    for export in parameters.each_export():
        clients = None if export.client == "*" else ip_network(export.client, strict=False)
        yield EntryPoint("export", export.path, clients)


def _specific_host(host: str) -> str | None:
    """Return a listening address, or None if it stands for all addresses."""
    try:
        return None if ip_address(host.strip("[]")).is_unspecified else host
    except ValueError:
        return host or None


_FINDERS: dict[str, Callable[[Any], Iterator[EntryPoint]]] = {
    "container": _of_container,
    "elastic-ip": _of_elastic_ip,
    "eni": _of_interface,
    "haproxy": _of_balancer,
    "lb-health": _of_responder,
    "mariadb": _of_database,
    "mysql": _of_database,
    "nfs": _of_exports,
    "postgresql": _of_database,
    "route": _of_routes,
    "route53": _of_record,
    "target-group": _of_target_groups,
    "transit-gateway-route": _of_routes,
}
