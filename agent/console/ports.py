"""The default address and ports of the web console, used when the configuration has no [console] table."""

from __future__ import annotations

from collections.abc import Sequence

HOST = "127.0.0.1"
FIRST_PORT = 7441  # The port of the first node; each subsequent node uses the next port.
CONSOLE_USER = "kagemusha-console"  # The system user that the console service runs as.


def console_port(nodes: Sequence[str], node: str) -> int:
    """Return the default console port of `node`, which is also the local port of an SSH tunnel to it."""
    return FIRST_PORT + nodes.index(node)
