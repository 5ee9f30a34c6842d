"""A record of the local TCP endpoints whose connections continue after their address has left this node.

A self-balancing load balancer writes it, and the kit that removes the address spares those connections. The
record is in the runtime directory, which is in memory.
"""

from collections.abc import Iterable
from contextlib import suppress

from agent.config.toml.host_port import HostPort, parse_host_port
from recovery_kits.contract import Tools
from recovery_kits.linux.runtime_record import RuntimeRecord

_KIND = "surviving-endpoints"


def record_surviving(tools: Tools, endpoints: Iterable[HostPort]) -> None:
    """Replace the endpoints of one resource."""
    RuntimeRecord(_KIND, tools).write(" ".join(map(str, endpoints)))


def read_surviving(tools: Tools) -> set[HostPort]:
    """Return the endpoints of all resources on this node."""
    endpoints = set[HostPort]()
    for file in (tools.site.runtime_dir / _KIND).glob("*"):
        with suppress(OSError, ValueError):
            endpoints.update(map(parse_host_port, file.read_text().split()))
    return endpoints
