"""Where each node's console listens, unless [console] says otherwise."""

from __future__ import annotations

from collections.abc import Sequence

HOST = "127.0.0.1"
FIRST_PORT = 7441  # the first node's; each further node's console has the next one
CONSOLE_USER = "kagemusha-console"  # who its service runs as


def port_of(nodes: Sequence[str], node: str) -> int:
    """There, and where it is reached through a tunnel."""
    return FIRST_PORT + nodes.index(node)
