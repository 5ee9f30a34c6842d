"""Derives from the configuration at which addresses and ports clients reach the resources of a hierarchy."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from agent.config.model import Address, Config
from agent.config.schema.health_check import HealthCheckTable
from agent.config.toml.host_port import HostPort
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from recovery_kits.contract import Kit, ServesClients


class Target(NamedTuple):
    """A virtual address and port of a resource."""

    tag: Tag
    endpoint: HostPort
    check: HealthCheckTable | None  # The resource's health check, if it tests this port.


def find_targets(
    config: Config,
    kits: Mapping[Tag, Kit[Any]],
    spec: Hierarchy,
    owner: NodeId,
    *,
    observed_ports: Callable[[Tag], Iterable[int]],
) -> Iterator[Target]:
    """Yield the targets of a hierarchy that runs on `owner`.

    `observed_ports` returns the ports of a resource whose parameters leave them to the application.
    """
    setups = [
        setup
        for resource in spec.resources
        if resource.tag in kits
        and (setup := config.resources.get(resource.tag))
        and owner in setup.parameters
    ]
    addresses = [
        address for setup in setups for address in kits[setup.tag].answers_on(setup.parameters[owner])
    ]
    node_addresses = [path.addresses.get(owner) for path in config.paths]
    for address in addresses:
        for setup in setups:
            kit, checks = kits[setup.tag], dict[int, HealthCheckTable | None]()
            if isinstance(kit, ServesClients):
                ports = kit.client_ports(setup.parameters[owner], address)
                checks = dict.fromkeys(observed_ports(setup.tag) if ports is None else ports)
            if (check := setup.health_checks.get(owner)) and _connects_to(check, [address, *node_addresses]):
                checks[check.endpoint.port] = check
            for port, port_check in checks.items():
                yield Target(setup.tag, HostPort(str(address), port), port_check)


def _connects_to(check: HealthCheckTable, addresses: Collection[Address | None]) -> bool:
    """Return whether a health check connects to loopback or to one of `addresses`."""
    return not check.command and (
        check.address is None or check.address.is_loopback or check.address in addresses
    )
