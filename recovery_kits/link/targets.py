"""Whether a TCP port of another machine can be connected to.

Keeps: an answer within CONNECT_S, and LOOK_UP_S where a name has to be looked up; what this machine lacks,
such as descriptors or a name service, is an error and not a "no".
"""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address

from agent.config.toml.host_port import HostPort
from agent.system.blocking import Blocking
from recovery_kits.linux.exhaustion import is_shortage

CONNECT_S = 1.0
LOOK_UP_S = 1.0


class LinkTarget:
    """One port. It remembers a name's last address: the name service may be at the dead end, too."""

    def __init__(self, at: HostPort) -> None:
        self.at = at
        self._names = Blocking("the name service", limit_s=LOOK_UP_S, most=1)
        self._address = at.host if _is_address(at.host) else ""

    async def answers(self) -> bool:
        """Does a connection come about? Raises OSError where that can't be tried."""
        address = await self._look_up()
        try:
            async with asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(address, self.at.port)
        except OSError as problem:  # TimeoutError is one
            if is_shortage(problem):
                raise
            return False
        writer.transport.abort()
        return True

    async def _look_up(self) -> str:
        host, port = self.at.host, self.at.port
        if host == self._address:
            return host
        try:
            found = await self._names.do(lambda: socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except OSError:
            if not self._address:
                raise
        else:
            self._address = str(found[0][4][0])
        return self._address


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
