"""Tests that AWS calls use cached addresses, and that a connection is kept open without requests."""

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from agent.aws import AwsError, AwsSession, resolver, transport
from agent.aws.resolver import Resolver
from tests.aws.conftest import LONG_TIMEOUTS
from tests.aws_server import REGION
from tests.notify.servers import make_certificate, server_context

pytestmark = pytest.mark.slow

HOST = "ec2.test"
TIMEOUT_S = 30.0


class FakeDns:
    """A replacement for `socket.getaddrinfo` that resolves `HOST`, and blocks while `alive` is not set."""

    def __init__(self) -> None:
        self.addresses, self.lookups = ["127.0.0.1"], 0
        self.alive = threading.Event()
        self.alive.set()
        self._getaddrinfo = socket.getaddrinfo

    def __call__(self, host: str, *args: Any, **kwargs: Any) -> list[Any]:
        if host.startswith("127."):
            return self._getaddrinfo(host, *args, **kwargs)
        self.lookups += 1
        self.alive.wait()
        if host != HOST or not self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in self.addresses]


class Endpoint(ThreadingHTTPServer):
    """A fake EC2 endpoint with TLS that records its connections, requests and SNI names."""

    def __init__(self, context: ssl.SSLContext) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.connections, self.names = list[socket.socket](), list[str | None]()
        self.requests = list[socket.socket]()  # the connection of each request
        context.sni_callback = lambda _socket, name, _context: self.names.append(name)
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def drop_connection(self) -> None:
        socket.socket.shutdown(self.connections[-1], socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Endpoint

    def setup(self) -> None:
        super().setup()
        self.server.connections.append(self.connection)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(self.connection)
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n<a/>")


@pytest.fixture
def dns(only_loopback: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDns]:
    fake = FakeDns()
    monkeypatch.setattr(socket, "getaddrinfo", fake)
    monkeypatch.setattr(transport, "RESOLVER", Resolver())
    monkeypatch.setattr(resolver, "REFRESH_INTERVAL_S", 0.0)
    yield fake
    fake.alive.set()


@pytest.fixture
def endpoint(dns: FakeDns, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Endpoint]:
    certificate = make_certificate(tmp_path, "ec2", HOST)
    with Endpoint(server_context(certificate)) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://{HOST}:{server.server_port}")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate[0]))
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIA")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hush")
        serving = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
        serving.start()
        yield server
        server.shutdown()
        serving.join()


def wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def test_calls_reconnect_by_cached_address_while_name_server_is_dead(
    runner: asyncio.Runner, dns: FakeDns, endpoint: Endpoint
) -> None:
    dns.addresses = ["127.0.0.2", "127.0.0.1"]  # The first address refuses connections.
    with closing(AwsSession(REGION, **LONG_TIMEOUTS)) as session:
        runner.run(session.ec2("describe_vpcs"))
        dns.alive.clear()
        lookups = dns.lookups
        for _ in range(3):
            endpoint.drop_connection()
            runner.run(session.ec2("describe_vpcs"))
    assert endpoint.names == [HOST] * 4
    assert dns.lookups <= lookups + 1


def test_closed_idle_connection_is_reopened_without_request(
    runner: asyncio.Runner, endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "WARM_CHECK_INTERVAL_S", 0.02)
    with closing(AwsSession(REGION, keep_connected=True, **LONG_TIMEOUTS)) as session:
        runner.run(session.ec2("describe_vpcs"))
        time.sleep(0.3)  # A second connection may have been opened during the call.
        opened = len(endpoint.connections)
        for connection in endpoint.connections[:opened]:
            socket.socket.shutdown(connection, socket.SHUT_RDWR)
        wait_until(lambda: len(endpoint.connections) > opened)
        time.sleep(0.3)  # Unread TLS session tickets must not cause further connections.
        assert (len(endpoint.connections), len(endpoint.requests)) == (opened + 1, 1)


def test_first_call_fails_with_dns_error_and_frees_its_thread(
    runner: asyncio.Runner, dns: FakeDns, endpoint: Endpoint
) -> None:
    dns.alive.clear()
    session = AwsSession(REGION, connect_timeout_ms=100, read_timeout_ms=100)
    with closing(session), pytest.raises(AwsError) as caught:
        runner.run(session.ec2("describe_vpcs"))
    session._threads.shutdown(wait=True)
    assert caught.value.unanswered
    assert not endpoint.requests


def test_earlier_addresses_are_fallbacks_and_failed_address_is_tried_last(dns: FakeDns) -> None:
    cache = Resolver()

    def addresses() -> list[str]:
        return cache.addresses(HOST, TIMEOUT_S, threading.Event())

    assert addresses() == ["127.0.0.1"]
    dns.addresses = ["127.0.0.2"]
    wait_until(lambda: addresses() == ["127.0.0.2", "127.0.0.1"])
    cache.record_failure(HOST, "127.0.0.2")
    dns.addresses, lookups = [], dns.lookups
    wait_until(lambda: addresses() == ["127.0.0.1", "127.0.0.2"] and dns.lookups > lookups + 2)
