"""What may be typed where a verb wants a name: `names.py SOCKET KIND` prints what the agent knows.

A shell runs this file alone while somebody waits, and ends it soon (agent.cli.tools.completion): so it
imports next to nothing. Where no agent answers it prints nothing.
"""

from __future__ import annotations

import json
import socket
import sys

TYPE_CHECKING = False  # importing it takes longer than the answer
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

MOST_BYTES = 1 << 24


def _resources(status: dict[str, Any]) -> list[Any]:
    return [each for hierarchy in status["hierarchies"] for each in hierarchy["resources"]]


KINDS: dict[str, Callable[[dict[str, Any]], Iterable[str]]] = {
    "nodes": lambda status: [each["name"] for each in status["nodes"]],
    "resources": lambda status: [each["tag"] for each in _resources(status)],
    "mirrors": lambda status: [each["tag"] for each in _resources(status) if each.get("replicated")],
    "hierarchies": lambda status: [  # a resource stands for its own
        *(each["name"] for each in status["hierarchies"]),
        *(each["tag"] for each in _resources(status)),
    ],
}


def ask(path: str) -> bytes:
    """The status report of the agent that listens there, as JSON; raises OSError."""
    with socket.socket(socket.AF_UNIX) as agent:
        agent.connect(path)
        agent.sendall(b"GET /v1/status HTTP/1.0\r\nHost: localhost\r\n\r\n")
        answer = b""
        while len(answer) < MOST_BYTES and (more := agent.recv(1 << 16)):
            answer += more
    return answer.partition(b"\r\n\r\n")[2]


if __name__ == "__main__":
    try:
        print("\n".join(sorted(set(KINDS[sys.argv[2]](json.loads(ask(sys.argv[1])))))))  # noqa: T201
    except (OSError, ValueError, LookupError, TypeError):
        sys.exit(1)
