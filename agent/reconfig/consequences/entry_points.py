"""The addresses, routes, DNS names, ports and exports through which clients reach a resource."""

import re
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import pairwise
from typing import Any, NamedTuple

from agent.config.model import ResourceSetup
from agent.core.ids import NodeId
from recovery_kits.registry import kits

_PUBLISHED_PORT = re.compile(
    r"(?:-p[= ]?|--publish[= ])(?:(\S*):)?([0-9]{1,5}(?:-[0-9]{1,5})?):[0-9-]+(/udp)?"
)


class EntryPoint(NamedTuple):
    """One way in which clients reach a service."""

    label: str  # Its name for operators, in a notation that needs no translation.
    key: tuple[str, ...]  # Only entry points with the same key can replace each other.
    scope: str | None = None  # Its listening address or its route table. None stands for all.
    span: tuple[int, int] = (0, 0)  # The first and the last of its ports or addresses.

    def __str__(self) -> str:
        """Return the label and the scope."""
        return self.label if self.scope is None else f"{self.label} ({self.scope})"

    def is_covered_by(self, others: Iterable[EntryPoint]) -> bool:
        """Return whether `others` together serve every client of this entry point."""
        uncovered, last = self.span
        spans = (
            other.span for other in others if other.key == self.key and other.scope in {None, self.scope}
        )
        for start, end in sorted(spans):
            if start <= uncovered <= end:
                uncovered = end + 1
        return uncovered > last


def find_entry_points(setup: ResourceSetup, node: NodeId) -> list[EntryPoint]:
    """Return the entry points that a resource's parameters state for `node`."""
    kit = kits()[setup.kit]
    parameters = setup.parameters[node]
    found = [_named("address", str(address)) for address in kit.answers_on(parameters)]
    if setup.kit in _FINDERS:
        return [*found, *_FINDERS[setup.kit](parameters)]
    return [*found, *(_route(setup.kit, network, None) for network in kit.leads(parameters))]


def _named(kind: str, label: str, scope: str | None = None) -> EntryPoint:
    return EntryPoint(label, (kind, label), scope)


def _span_of(network: IPv4Network | IPv6Network) -> tuple[int, int]:
    """Return the first and the last address of a network as numbers, with IPv6 above IPv4."""
    offset = 0 if network.version == 4 else 1 << 32
    return int(network.network_address) + offset, int(network.broadcast_address) + offset


def _route(kind: str, destination: object, table: str | None) -> EntryPoint:
    if isinstance(destination, IPv4Network | IPv6Network):
        return EntryPoint(str(destination), (kind,), table, _span_of(destination))
    return _named(kind, str(destination), table)  # It is a prefix list.


def _port(protocol: str, ports: str, host: str) -> EntryPoint:
    """Return the entry point of a port, or of a range such as "80-81", at a listening address."""
    first, _, last = ports.partition("-")
    span = (int(first), int(last or first))
    return EntryPoint(f"{protocol} {ports}", ("port", protocol), _specific_host(host), span)


def _of_routes(parameters: Any) -> Iterator[EntryPoint]:
    for table in parameters.route_tables or [None]:  # A search may find any table.
        yield _route("route", parameters.destination, table)


def _of_elastic_ip(parameters: Any) -> Iterator[EntryPoint]:
    yield _named("elastic-ip", str(parameters.allocation_id or parameters.public_ip))


def _of_interface(parameters: Any) -> Iterator[EntryPoint]:
    yield _named("eni", parameters.interface)


def _of_record(parameters: Any) -> Iterator[EntryPoint]:
    yield _named("record", parameters.name, f"{parameters.record_type}, {parameters.hosted_zone_id}")


def _of_target_groups(parameters: Any) -> Iterator[EntryPoint]:
    for group in parameters.target_groups:
        yield _named("target", group, f"TCP {parameters.port}")


def _of_responder(parameters: Any) -> Iterator[EntryPoint]:
    yield _port("TCP", str(parameters.port), str(parameters.address or ""))


def _of_balancer(parameters: Any) -> Iterator[EntryPoint]:
    """Yield the ports of a load balancer. One that passes TCP on also serves the clients that use HTTP."""
    for endpoint in parameters.listen:
        uses_tls = parameters.certificates is not None and endpoint.port != 80
        stream, http = ("TLS", "HTTPS") if uses_tls else ("TCP", "HTTP")
        for protocol in {"udp": ["UDP"], "tcp": [stream, http], "http": [http]}[
            parameters.pool.settings.protocol
        ]:
            yield _port(protocol, str(endpoint.port), endpoint.host)


def _of_database(parameters: Any) -> Iterator[EntryPoint]:
    if parameters.port:
        yield _named("database", f"TCP {parameters.port}")


def _of_container(parameters: Any) -> Iterator[EntryPoint]:
    for option, following in pairwise([*parameters.options, ""]):
        if match := _PUBLISHED_PORT.match(f"{option} {following}"):
            yield _port("UDP" if match[3] else "TCP", match[2], match[1] or "")


def _of_exports(parameters: Any) -> Iterator[EntryPoint]:
    """Yield the read access of each export, and its write access if it has any."""
    for export in parameters.each_export():
        span = (0, 1 << 129) if export.client == "*" else _span_of(ip_network(export.client, strict=False))
        yield EntryPoint(f"{export.path} ({export.client})", ("export", export.path), span=span)
        if "rw" in export.options.split(","):
            yield EntryPoint(f"{export.path} ({export.client}, rw)", ("write", export.path), span=span)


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
