"""Identification of the cluster node that this host is."""

import socket
from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, IPv6Address

from agent.core.ids import NodeId
from agent.system.addresses import is_local


def this_node(nodes: Collection[NodeId], wanted: str | None) -> NodeId | None:
    """Return the name of the local node among `nodes`, or None if no name matches.

    The name is `wanted` if given, and otherwise the hostname, with or without its domain.
    """
    host = socket.gethostname()
    names = [wanted] if wanted is not None else [host, host.partition(".")[0]]
    return next((NodeId(name) for name in names if name in nodes), None)


def node_by_address(addresses: Iterable[tuple[NodeId, IPv4Address | IPv6Address]]) -> NodeId | None:
    """Return the only node that has one of its addresses on this host, or None if no node or several do."""
    try:
        local = {node for node, address in addresses if is_local(address)}
    except OSError:  # An address that cannot be checked may belong to a second node.
        return None
    return local.pop() if len(local) == 1 else None
