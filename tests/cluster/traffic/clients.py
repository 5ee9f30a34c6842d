"""HTTPS and WebSocket clients of `wsgi_site` that never retry, and that give each request a unique ID."""

import base64
import http.client
import os
import socket
import ssl
import uuid
from contextlib import ExitStack, closing
from functools import partial

from agent.config.toml.host_port import HostPort
from tests.cluster.traffic.wsgi_site import MASKED, TEXT_FRAME, apply_mask
from tests.kits.haproxy.clients import BackgroundClient
from tests.support.waiting import wait_until

HOST_NAME = "shop.example.com"
TIMEOUT_S = 60.0
PAUSE_S = 0.1  # The time between two requests of one client.


class Traffic:
    """The source of all requests to one load balancer, and the record of what was sent."""

    def __init__(self, at: HostPort, trusted_certificates: str) -> None:
        self._at, self._tls = at, ssl.create_default_context(cadata=trusted_certificates)
        self.request_ids = list[str]()
        self.cookies = dict[str, str]()  # The affinity cookie of each worker that has served a new client.

    def connect(self) -> http.client.HTTPConnection:
        """Open a TLS connection. It fails, instead of reconnecting, once the load balancer has closed it."""
        connection = http.client.HTTPConnection(HOST_NAME)
        connection.auto_open = False
        plain = socket.create_connection((self._at.host, self._at.port), TIMEOUT_S)
        connection.sock = self._tls.wrap_socket(plain, server_hostname=HOST_NAME)
        return connection

    def served_certificate(self) -> str:
        """Return the certificate that a new connection receives, in PEM format."""
        with closing(self.connect()) as connection:
            return ssl.DER_cert_to_PEM_cert(connection.sock.getpeercert(binary_form=True))

    def new_request_id(self) -> str:
        """Return a unique ID, and record it as sent."""
        self.request_ids.append(request_id := uuid.uuid4().hex)
        return request_id

    def send(
        self, connection: http.client.HTTPConnection, method: str, path: str, jar: dict[str, str]
    ) -> str:
        """Send a request with the cookie in `jar`, update the jar, and return the responding worker."""
        request_id = self.new_request_id()
        body = request_id * 100 if method == "POST" else ""
        connection.request(method, f"{path}?{request_id}", body or None, jar)
        response = connection.getresponse()
        worker, _, echo = response.read().decode().partition(" ")
        if response.status != 200 or echo != body:
            raise ConnectionError(f"{method} {path} received status {response.status}: {echo[:100]}")
        if cookie := response.headers["Set-Cookie"]:
            jar["Cookie"] = self.cookies[worker] = cookie.partition(";")[0]
        return worker

    def visit(self, method: str = "GET") -> str:
        """Send a short request as a new client, and return the responding worker."""
        with closing(self.connect()) as connection:
            return self.send(connection, method, "/", {})


class WebSocket:
    """An open WebSocket to the worker that `cookie` selects."""

    def __init__(self, traffic: Traffic, cookie: str) -> None:
        self._connection = traffic.connect()
        headers = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": base64.b64encode(os.urandom(16)).decode(),
            "Cookie": cookie,
        }
        self._connection.request("GET", f"/stream?{traffic.new_request_id()}", headers=headers)
        with self._connection.getresponse() as response:
            assert response.status == 101
        self._frames = self._connection.sock.makefile("rb")

    def echo(self) -> str:
        """Send a message, and return the worker that echoes it."""
        message, mask = uuid.uuid4().hex.encode(), os.urandom(4)
        header = bytes([TEXT_FRAME, MASKED | len(message)])
        self._connection.sock.sendall(header + mask + apply_mask(message, mask))
        header = self._frames.read(2)
        worker, _, echo = self._frames.read(header[1] if header else 0).partition(b" ")
        if echo != message:
            raise ConnectionError("the WebSocket was cut")
        return worker.decode()

    def close(self) -> None:
        """Close the connection."""
        self._frames.close()
        self._connection.close()


class Session:
    """A user with affinity to one worker, who keeps connections for POSTs, slow GETs and a WebSocket."""

    def __init__(self, traffic: Traffic, worker: str) -> None:
        cookie = traffic.cookies[worker]
        self._requests, self._stream = ExitStack(), ExitStack()
        self.clients = list[BackgroundClient]()
        for method, path in (("POST", "/cart"), ("GET", "/slow")):
            connection = self._requests.enter_context(closing(traffic.connect()))
            send = partial(traffic.send, connection, method, path, {"Cookie": cookie})
            self.clients.append(self._requests.enter_context(BackgroundClient(send, PAUSE_S)))
        websocket = self._stream.enter_context(closing(WebSocket(traffic, cookie)))
        self._stream_client = BackgroundClient(websocket.echo, PAUSE_S)
        self.clients.append(self._stream.enter_context(self._stream_client))
        self.is_streaming = True

    @property
    def active_clients(self) -> list[BackgroundClient]:
        """Return the clients that are still sending."""
        return [client for client in self.clients if self.is_streaming or client is not self._stream_client]

    def end_stream(self) -> None:
        """Close the WebSocket, after one more message has shown that it is still open."""
        count, client = len(self._stream_client.answers), self._stream_client
        wait_until(lambda: len(client.answers) > count + 1 or client.errors, TIMEOUT_S)
        self._stream.close()
        self.is_streaming = False

    def close(self) -> None:
        """Finish the requests in flight, and close all connections."""
        self._stream.close()
        self._requests.close()
