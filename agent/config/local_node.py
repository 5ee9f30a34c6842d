"""Finds the node of a configuration that this host is, by its name or else by its addresses.

Invariants:
- The addresses identify a node only if no name was requested and the host name matches no node.
- They identify a node only if they match no other node.
- A virtual IP never identifies a node, because it moves between hosts.
"""

from agent.config.model import Address, Config
from agent.core.ids import NodeId
from agent.system.devices import AUTO, device_with_address
from agent.system.hostname import node_by_address, this_node


def local_node(config: Config, wanted: str | None) -> NodeId | None:
    """Return the voter or worker that this host is, or None. `wanted` is the value of `--node`."""
    named = named_node(config, wanted)
    if named is not None or wanted is not None:
        return named
    addresses = [entry for path in config.paths for entry in path.addresses.items()]
    addresses += [(node, address) for node, own in config.guests.items() for address in own.values()]
    # Only a grandfathered configuration can have a virtual IP as the address of a comm path.
    virtual = {
        parameters.address.ip
        for resource in config.resources.values()
        if resource.kit == "ip"
        for parameters in resource.parameters.values()
    }
    return node_by_address((node, address) for node, address in addresses if address not in virtual)


def named_node(config: Config, wanted: str | None) -> NodeId | None:
    """Return the voter or worker named `wanted`, or else named like the host, or None."""
    return this_node(config.node_names, wanted)


def local_voter(config: Config, wanted: str | None) -> NodeId | None:
    """Return the node that this host is, or None if it is a worker or no node."""
    node = local_node(config, wanted)
    return node if node in config.cluster.nodes else None


def preferred_address(config: Config, node: NodeId) -> Address:
    """Return a node's address on the comm path with the highest priority."""
    paths = (path for path in config.paths if node in path.addresses)
    return min(paths, key=lambda path: path.priority).addresses[node]


def local_device(config: Config, node: NodeId, device: str) -> str | None:
    """Return the name that a resource's `device` has on this host, or None if "auto" matches no device."""
    return device_with_address(str(preferred_address(config, node))) if device == AUTO else device
