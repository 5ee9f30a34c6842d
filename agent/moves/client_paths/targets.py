"""Derives from the configuration at which addresses and ports clients reach the resources of a hierarchy."""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from agent.config.model import Address, Config
from agent.config.schema.health_check import HealthCheckTable
from agent.config.toml.host_port import HostPort
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from recovery_kits import registry
from recovery_kits.contract import ServesClients


class Target(NamedTuple):
    """A virtual address and port of a resource."""

    tag: Tag
    endpoint: HostPort
    check: HealthCheckTable | None  # The resource's health check, if it tests this port.
    is_adaptive: bool = False  # Whether that check tolerates slowness.


def find_targets(
    config: Config,
    spec: Hierarchy,
    owner: NodeId,
    *,
    observed_ports: Callable[[Tag], Iterable[int]],
) -> Iterator[Target]:
    """Yield the targets of a hierarchy that runs on `owner`.

    `observed_ports` returns the ports of a resource whose parameters leave them to the application.
    """
    kits, configured = registry.kits(), (config.resources.get(resource.tag) for resource in spec.resources)
    setups = [setup for setup in configured if setup is not None and owner in setup.parameters]
    addresses = [
        address for setup in setups for address in kits[setup.kit].answers_on(setup.parameters[owner])
    ]
    node_addresses = [path.addresses.get(owner) for path in config.paths]
    for address in addresses:
        for setup in setups:
            kit, checks = kits[setup.kit], dict[int, HealthCheckTable | None]()
            if issubclass(kit, ServesClients):
                ports = kit.client_ports(setup.parameters[owner], address)
                checks = dict.fromkeys(observed_ports(setup.tag) if ports is None else ports)
            if (check := setup.health_checks.get(owner)) and _connects_to(check, [address, *node_addresses]):
                checks[check.endpoint.port] = check
            for port, port_check in checks.items():
                yield Target(
                    setup.tag, HostPort(str(address), port), port_check, owner in setup.adaptive_checks
                )


def _connects_to(check: HealthCheckTable, addresses: Collection[Address | None]) -> bool:
    """Return whether a health check connects to loopback or to one of `addresses`."""
    return not check.command and (
        check.address is None or check.address.is_loopback or check.address in addresses
    )
