"""Identification of the cluster node that this host is."""

from __future__ import annotations

import socket
from collections.abc import Collection

from agent.core.ids import NodeId


def this_node(nodes: Collection[NodeId], wanted: str | None) -> NodeId | None:
    """Return the name of the local node among `nodes`, or None if no name matches.

    The name is `wanted` if given, and otherwise the hostname, with or without its domain.
    """
    host = socket.gethostname()
    names = [wanted] if wanted is not None else [host, host.partition(".")[0]]
    return next((NodeId(name) for name in names if name in nodes), None)
