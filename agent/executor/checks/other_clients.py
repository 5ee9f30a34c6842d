"""The evidence that a server answers other clients while its health check waits."""

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address

from agent.config.toml.host_port import HostPort
from agent.system.addresses import is_local
from agent.system.blocking import BlockingRunner
from recovery_kits.linux.port_activity import ClosedConnections, has_answered

_SOCKETS_TIMEOUT_S = 2.0
_REMEMBERED_PORTS = 8  # More than the check's open and recently closed requests.


class OtherClients:
    """The clients of a health check's port, apart from the check itself, whose TLS handshake is no answer."""

    def __init__(self, endpoint: HostPort) -> None:
        self._endpoint = endpoint
        self._table = BlockingRunner("the socket table", timeout_s=_SOCKETS_TIMEOUT_S, max_pending=1)
        self._closed = ClosedConnections()
        self._own_ports = deque[int](maxlen=_REMEMBERED_PORTS)
        self._open_requests = 0
        self._answered_at_s = -math.inf  # when a closed connection last showed an answer

    @contextmanager
    def own_request(self) -> Iterator[None]:
        """Count a request of the check. Closed connections are watched only while one is open."""
        self._open_requests += 1
        try:
            yield
        finally:
            self._open_requests -= 1
            if not self._open_requests:
                self._closed.close()

    def ignore(self, address: tuple[str, int] | None) -> None:
        """Record the local address of one of the check's connections."""
        if address is not None:
            self._own_ports.append(address[1])

    async def were_answered(self, within_s: float) -> bool:
        """Return whether the server runs on this host and has answered another client in this period."""
        address = ip_address(self._endpoint.host)
        query = (self._endpoint.port, within_s * 1_000, tuple(self._own_ports))
        try:
            if not await self._table.run(lambda: is_local(address)):
                return False
            if await self._table.run(lambda: has_answered(*query)):
                return True
            if self._open_requests and self._closed.has_answered(*query):
                self._answered_at_s = time.monotonic()
        except OSError, RuntimeError:  # Without evidence, the usual timeout applies.
            return False
        return time.monotonic() - self._answered_at_s < within_s
