"""Measures the outage of a TCP port during a drill, without completing connections to its server.

This is not part of `outage_probe`, because `kage lab check` runs that module on a host that has only Python.
"""

import socket
from contextlib import suppress

from agent.executor.checks.port_checks import require_open_port
from agent.guided.outage_probe import CONNECT_TIMEOUT_S, OutageProbe


class PortProbe(OutageProbe):
    """An outage probe for which an answer to a SYN is a success."""

    def can_connect(self) -> bool:
        """Return whether the port answers within `CONNECT_TIMEOUT_S` at any address of the host."""
        host, port = self._address
        with suppress(OSError):
            for *_, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
                with suppress(OSError):
                    require_open_port(str(address[0]), port, CONNECT_TIMEOUT_S)
                    return True
        return False
