"""Finds the addresses that a configuration change expects on this host, but that the host lacks.

Only addresses that the change introduces count, so that a failed network interface blocks no other change.
The functions perform blocking I/O.
"""

from collections.abc import Iterator
from ipaddress import ip_address

from agent.config.model import Address, Config
from agent.core.ids import NodeId, Tag
from agent.core.text.phrases import Phrase, message
from agent.system.addresses import is_local
from recovery_kits.registry import kits

_MAY_ADD_ANY_ADDRESS = {"eni", "ocf"}  # The parameters of these kits do not show their addresses.


def find_missing_path_addresses(before: Config, after: Config, me: NodeId) -> list[Phrase]:
    """Return an error for each new comm path address of the node `me` that this host lacks."""
    known = {path.addresses.get(me) for path in before.paths}
    return [
        message("path-address-missing", key=f"comm_path.{path.name}.{me}", address=str(address))
        for path in after.paths
        if (address := path.addresses.get(me)) is not None and address not in known and not is_local(address)
    ]


def find_missing_service_addresses(before: Config, after: Config, me: NodeId) -> list[Phrase]:
    """Return a warning for each new address at which clients would arrive, but that nothing provides.

    This is no error, because a script or another program may add the address.
    """
    known = set(_unprovided_addresses(before, me))
    return [
        message("service-address-missing", tag=tag, address=str(address))
        for tag, address in dict.fromkeys(_unprovided_addresses(after, me))
        if (tag, address) not in known and not is_local(address)
    ]


def _unprovided_addresses(config: Config, node: NodeId) -> Iterator[tuple[Tag, Address]]:
    """Yield each address that a balancer listens on or a route leads to, and that no resource adds."""
    setups = [setup for setup in config.resources.values() if node in setup.parameters]
    provided = {
        address for setup in setups for address in kits()[setup.kit].answers_on(setup.parameters[node])
    }
    for spec in config.cluster.hierarchies:
        if node not in spec.nodes or any(resource.kit in _MAY_ADD_ANY_ADDRESS for resource in spec.resources):
            continue
        for resource in spec.resources:
            parameters = config.resources[resource.tag].parameters[node]
            networks = kits()[resource.kit].leads(parameters)
            addresses = [network.network_address for network in networks if network.num_addresses == 1]
            if resource.kit == "haproxy":
                addresses += [ip_address(endpoint.host) for endpoint in parameters.listen]
            yield from ((resource.tag, address) for address in addresses if address not in provided)
