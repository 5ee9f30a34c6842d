"""Fixtures for the `haproxy` kit: HTTP backends on loopback, and a folder for HAProxy's sockets."""

import http.server
import secrets
import ssl
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.toml.host_port import HostPort
from agent.process.runner import Runner
from recovery_kits.contract import Site, Tools
from recovery_kits.testing import tools as usual
from tests.support.capabilities import ROOT, program, require
from tests.support.ports import free_port


class FakeBackend(http.server.ThreadingHTTPServer):
    """An HTTP backend that responds with its own name, and sets a session cookie on /login.

    It records request paths other than health checks, and a test can clear its event to block responses.
    """

    daemon_threads = True
    request_queue_size = 128  # On a busy host, more than the default 5 connections may queue.

    def __init__(self, name: str, tls: ssl.SSLContext | None = None, *, at: HostPort | None = None) -> None:
        at = at or HostPort("127.0.0.1", free_port())  # The port stays unused after this server closes.
        super().__init__((at.host, at.port), _BackendHandler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.name, self.requested_paths, self.may_respond = name, list[str](), threading.Event()
        self.may_respond.set()
        self.health = "ready"
        self.at = str(at)

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore connections that the load balancer closes before reading the response."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class _BackendHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: FakeBackend

    def do_GET(self) -> None:
        if self.path == "/health":
            body = self.server.health.encode()
        elif self.path == "/host":
            body = f"{self.request_version} {self.headers['Host']}".encode()
        else:
            self.server.requested_paths.append(self.path)
            self.server.may_respond.wait(60)
            body = self.server.name.encode()
        _, _, status = self.path.partition("/status/")
        self.send_response(int(status or 200))
        if self.path == "/login":
            self.send_header("Set-Cookie", f"JSESSIONID={secrets.token_hex()}")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_words: object) -> None:
        """Suppress the request log."""


@contextmanager
def running(member: FakeBackend) -> Iterator[FakeBackend]:
    """Serve requests in a background thread for the duration of the context."""
    with member:
        threading.Thread(target=member.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield member
        finally:
            member.shutdown()


@pytest.fixture
def members() -> Iterator[tuple[FakeBackend, FakeBackend]]:
    """Yield two healthy backends."""
    with running(FakeBackend("app-01")) as first, running(FakeBackend("app-02")) as second:
        yield first, second


@pytest.fixture
def site() -> Iterator[Site]:
    """Yield a `Site` in a temporary folder with a short path, because socket paths are limited to 107
    bytes.
    """
    require(ROOT, program("haproxy"))
    with tempfile.TemporaryDirectory(prefix="kage-lb-") as folder:
        yield Site(cluster="garoon", state_dir=Path(folder), runtime_dir=Path(folder))


@pytest.fixture
def tools(site: Site, real_run: Runner, monkeypatch: pytest.MonkeyPatch) -> Tools:
    """Return the kit's tools, and raise its response timeout so that it does not kill a merely slow
    HAProxy.
    """
    monkeypatch.setattr("recovery_kits.haproxy.kit.RESPONSE_TIMEOUT_S", 20.0)
    return replace(usual(real_run), site=site)
