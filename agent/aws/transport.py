"""The connections of a botocore client: cached addresses, timeouts per call, and an optional warm connection.

botocore has no setting for any of these, so this module replaces its connection pool classes. The Host
header, SNI and certificate verification still use the host name.
"""

import contextlib
import socket
import ssl
import threading
import time
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from botocore.awsrequest import AWSHTTPConnectionPool, AWSHTTPSConnectionPool
from urllib3 import Timeout
from urllib3.exceptions import ConnectTimeoutError, HTTPError, NewConnectionError

from agent.aws.resolver import RESOLVER
from agent.aws.setup import CallLimits
from agent.aws.timeouts import CALL_TIMEOUTS
from agent.system.threads import start_background_thread

WARM_CHECK_INTERVAL_S = 1.0  # Each check is one poll of a socket.
WARM_RETRY_INTERVAL_S = 5.0  # applies after a connection attempt has failed
MAX_CONNECT_TIMEOUTS = 2  # A call tries no further address after this many connect timeouts.
NETWORK_ERRORS = (OSError, HTTPError, HTTPException)


class Transport:
    """The connection handling of one botocore client. Thread-safe."""

    def __init__(self, client: Any, limits: CallLimits) -> None:
        self.limits = limits
        self.closed = threading.Event()
        self.hosts = set[str]()  # the endpoints or proxies to which the client connects
        self.busy = set[Any]()  # the connections that are carrying a request
        self.latest_pool: Any = None
        self._endpoint = str(client.meta.endpoint_url)
        self._http = client._endpoint.http_session  # noqa: SLF001
        # The direct pool manager and those for proxies share this dictionary.
        pool_classes = self._http._pool_classes_by_scheme  # noqa: SLF001
        for scheme, pool in (("http", AWSHTTPConnectionPool), ("https", AWSHTTPSConnectionPool)):
            base: Any = pool.ConnectionCls
            connection = type(base.__name__, (_Connection, base), {"transport": self})
            members = {"transport": self, "ConnectionCls": connection}
            pool_classes[scheme] = type(pool.__name__, (_Pool, pool), members)

    def first_hop(self) -> str:
        """Return the URL to which the client connects, which is that of its proxy or its endpoint."""
        return str(self._http._proxy_config.proxy_url_for(self._endpoint) or self._endpoint)  # noqa: SLF001

    def resolve_endpoint(self) -> None:
        """Start to resolve the client's endpoint, or its proxy, ahead of the first call."""
        with contextlib.suppress(ValueError):  # The first call reports a malformed URL.
            if host := urlsplit(self.first_hop()).hostname:
                self.hosts.add(host)
        self.refresh_addresses()

    def refresh_addresses(self) -> None:
        """Start a background look-up of each host whose addresses are due for a refresh."""
        for host in tuple(self.hosts):
            RESOLVER.refresh(host)

    def keep_warm(self) -> None:
        """Keep a connection open to the host of the latest call, without sending requests, until `close`."""
        start_background_thread("aws-warm", self._keep_warm)

    def close(self) -> None:
        """Stop the background thread and abort the calls in progress, so that none delays the exit."""
        self.closed.set()
        for connection in tuple(self.busy):
            if isinstance(sock := connection.sock, socket.socket):
                with contextlib.suppress(OSError):
                    # SSLSocket.shutdown would discard the TLS state that the worker thread is using.
                    socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def _keep_warm(self) -> None:
        pause_s = WARM_CHECK_INTERVAL_S
        while not self.closed.wait(pause_s):
            try:
                if self.latest_pool is not None:
                    self.latest_pool.open_idle_connection()
                pause_s = WARM_CHECK_INTERVAL_S
            except NETWORK_ERRORS:  # The next call reports the outage.
                pause_s = WARM_RETRY_INTERVAL_S


class _Connection:
    """A mixin for urllib3 connections that tries the cached addresses of its host in turn."""

    transport: Transport
    address = ""  # the address of the current socket
    sock: Any
    timeout: float
    _dns_host: str

    @property
    def is_connected(self) -> bool:
        """Return whether the idle connection is still open.

        urllib3 treats any readable socket as closed, but a TLS 1.3 server sends session tickets after the
        handshake, which stay unread on a connection that has not carried a request yet.
        """
        if super().is_connected:  # type: ignore[misc]
            return True
        if not isinstance(self.sock, ssl.SSLSocket):
            return False
        self.sock.settimeout(0)  # urllib3 sets the timeout again for each request.
        try:
            self.sock.recv(1)
        except OSError as error:
            return isinstance(error, ssl.SSLWantReadError)
        return False

    def record_failure(self) -> None:
        """Make later connections prefer the host's other addresses."""
        RESOLVER.record_failure(self._dns_host, self.address)

    def _new_conn(self) -> socket.socket:
        host, transport = self._dns_host, self.transport
        transport.hosts.add(host)
        timeouts = CALL_TIMEOUTS.get()
        try:
            addresses = RESOLVER.addresses(
                host, timeouts.total_s if timeouts else self.timeout, transport.closed
            )
        except OSError as error:
            raise NewConnectionError(self, str(error)) from error  # type: ignore[arg-type]
        deadline_s = time.monotonic() + MAX_CONNECT_TIMEOUTS * self.timeout
        for address in addresses[:-1]:
            try:
                return self._connect_to(address)
            except ConnectTimeoutError:  # This includes NewConnectionError.
                if transport.closed.is_set() or time.monotonic() >= deadline_s:
                    raise
        return self._connect_to(addresses[-1])

    def _connect_to(self, address: str) -> socket.socket:
        host, self._dns_host, self.address = self._dns_host, address, address
        try:
            sock: socket.socket = super()._new_conn()  # type: ignore[misc]
        except ConnectTimeoutError:
            RESOLVER.record_failure(host, address)
            raise
        finally:
            self._dns_host = host  # TLS takes the server name from this attribute.
        return sock


class _Pool:
    """A mixin for urllib3 connection pools that applies the timeouts of the current call."""

    transport: Transport

    def urlopen(self, *args: Any, **kwargs: Any) -> Any:
        """Send a request, and return its response."""
        self.transport.latest_pool = self
        if timeouts := CALL_TIMEOUTS.get():
            kwargs["timeout"] = Timeout(connect=timeouts.connect_s, read=timeouts.read_s)
        return super().urlopen(*args, **kwargs)  # type: ignore[misc]

    def open_idle_connection(self: Any) -> None:
        """Open the connection that the next request will use, unless it is open already."""
        connection = self._get_conn()
        try:
            if connection.is_closed:
                connection.timeout = self.transport.limits.connect_timeout_s
                if self.proxy is not None and self.scheme == "https":
                    self._prepare_proxy(connection)
                else:
                    connection.connect()
        except NETWORK_ERRORS:
            connection.record_failure()
            connection.close()
            raise
        finally:
            self._put_conn(connection)

    def _make_request(self, connection: _Connection, *args: Any, **kwargs: Any) -> Any:
        self.transport.busy.add(connection)
        try:
            return super()._make_request(connection, *args, **kwargs)  # type: ignore[misc]
        except NETWORK_ERRORS:
            connection.record_failure()
            raise
        finally:
            self.transport.busy.discard(connection)
