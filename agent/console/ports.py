"""The default address and ports of the web console, used when the configuration has no [console] table."""

import os
from collections.abc import Sequence

HOST = "127.0.0.1"
FIRST_PORT = 7441  # The port of the first node; each subsequent node uses the next port.
PORT_VARIABLE = "KAGE_CONSOLE_PORT"  # Replaces FIRST_PORT, so that `kage demo` can use free ports.
CONSOLE_USER = "kagemusha-console"  # The system user that the console service runs as.


def console_port(nodes: Sequence[str], node: str) -> int:
    """Return the default console port of `node`, which is also the local port of an SSH tunnel to it."""
    first = os.environ.get(PORT_VARIABLE, "")
    return (int(first) if first.isdecimal() else FIRST_PORT) + nodes.index(node)
