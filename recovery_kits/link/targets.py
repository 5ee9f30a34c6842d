"""Probes whether a TCP port on another host accepts connections.

Invariants:
- A probe finishes within `CONNECT_TIMEOUT_S`, plus `RESOLVE_TIMEOUT_S` if a host name must be resolved.
- A local problem, such as a lack of file descriptors or a name that was never resolved, raises an error and
  does not count as an unreachable target.
"""

import asyncio
import socket
from ipaddress import ip_address

from agent.config.toml.host_port import HostPort
from agent.system.blocking import BlockingRunner
from recovery_kits.linux.exhaustion import is_resource_exhaustion

CONNECT_TIMEOUT_S = 1.0
RESOLVE_TIMEOUT_S = 1.0


class LinkTarget:
    """One TCP port to probe on another host.

    The last resolved address is cached, because a network failure may cut off the DNS server as well.
    """

    def __init__(self, endpoint: HostPort) -> None:
        self.endpoint = endpoint
        self._resolver = BlockingRunner("the name service", timeout_s=RESOLVE_TIMEOUT_S, max_pending=1)
        self._address = endpoint.host if _is_address(endpoint.host) else ""

    async def is_reachable(self) -> bool:
        """Return whether the target accepts a TCP connection. Raise OSError if it cannot be probed at all."""
        address = await self.resolve()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(address, self.endpoint.port)
        except OSError as error:  # This includes TimeoutError.
            if is_resource_exhaustion(error):
                raise
            return False
        writer.transport.abort()
        return True

    async def resolve(self) -> str:
        """Resolve the target's host name.

        On failure, return the cached address, or raise OSError without one.
        """
        host, port = self.endpoint.host, self.endpoint.port
        if host == self._address:
            return host
        try:
            addresses = await self._resolver.run(
                lambda: socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            )
        except OSError:
            if not self._address:
                raise
        else:
            self._address = str(addresses[0][4][0])
        return self._address


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
