"""Shell completion helper that prints the cluster's node, resource, mirror or hierarchy names.

The completion script (`agent.cli.tools.completion`) runs this file directly, as `names.py SOCKET KIND`, with
a short timeout. It therefore imports as little as possible. If the agent does not respond, it prints nothing.
"""

import json
import socket
import sys
lazy from collections.abc import Callable, Iterable
lazy from typing import Any

MAX_RESPONSE_BYTES = 1 << 24


def _resources(status: dict[str, Any]) -> list[Any]:
    return [resource for hierarchy in status["hierarchies"] for resource in hierarchy["resources"]]


KINDS: dict[str, Callable[[dict[str, Any]], Iterable[str]]] = {
    "nodes": lambda status: [node["name"] for node in status["nodes"]],
    "resources": lambda status: [resource["tag"] for resource in _resources(status)],
    "mirrors": lambda status: [
        resource["tag"] for resource in _resources(status) if resource.get("replicated")
    ],
    "hierarchies": lambda status: [  # A resource tag is accepted in place of its hierarchy's name.
        *(hierarchy["name"] for hierarchy in status["hierarchies"]),
        *(resource["tag"] for resource in _resources(status)),
    ],
}


def fetch_status(path: str) -> bytes:
    """Return the JSON status report of the agent that listens on the Unix socket `path`. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as agent:
        agent.connect(path)
        agent.sendall(b"GET /v1/status HTTP/1.0\r\nHost: localhost\r\n\r\n")
        response = b""
        while len(response) < MAX_RESPONSE_BYTES and (chunk := agent.recv(1 << 16)):
            response += chunk
    return response.partition(b"\r\n\r\n")[2]


if __name__ == "__main__":
    try:
        print("\n".join(sorted(set(KINDS[sys.argv[2]](json.loads(fetch_status(sys.argv[1])))))))  # noqa: T201
    except OSError, ValueError, LookupError, TypeError:
        sys.exit(1)
