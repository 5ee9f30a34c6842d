"""A threaded WSGI server that leaves no thread or socket behind after `close`."""

import contextlib
import json
import socket
import socketserver
import threading
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from types import TracebackType
from typing import Any, Self

from werkzeug.serving import ThreadedWSGIServer, WSGIRequestHandler

Environ = dict[str, Any]
StartResponse = Callable[..., Any]
App = Callable[[Environ, StartResponse], Iterable[bytes]]
Control = Callable[[bytes], Any]  # Maps the body of a request to a response that can be encoded as JSON.


class _Handler(WSGIRequestHandler):
    protocol_version = "HTTP/1.1"  # Keep connections alive, as AWS does.

    def setup(self) -> None:
        # Headers and body are separate writes, so Nagle's algorithm would add 40 ms of delayed ACK.
        if self.request.family != socket.AF_UNIX:
            self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        super().setup()

    def log(self, type: str, message: str, *args: Any) -> None:  # noqa: A002 (werkzeug's name for it)
        """Suppress request logging, which would print a line for each call."""


class _Server(ThreadedWSGIServer):
    daemon_threads = False  # Closing the server joins non-daemon threads.

    def __init__(self, host: str, port: int, app: App) -> None:
        super().__init__(host, port, app, _Handler)
        self._open: set[socket.socket] = set()
        self._open_lock = threading.Lock()

    def server_bind(self) -> None:
        """Bind without the reverse DNS lookup of `HTTPServer`, which can wait for an unreachable resolver."""
        socketserver.TCPServer.server_bind(self)

    def get_request(self) -> tuple[Any, Any]:
        connection, address = super().get_request()
        with self._open_lock:
            self._open.add(connection)
        return connection, address

    def shutdown_request(self, request: Any) -> None:
        with self._open_lock:
            self._open.discard(request)
        super().shutdown_request(request)

    def close_connections(self) -> None:
        """Shut down all open connections, so that their handler threads exit."""
        with self._open_lock:
            for connection in self._open:
                with contextlib.suppress(OSError):  # The client may have closed the connection already.
                    connection.shutdown(socket.SHUT_RDWR)


class Listener:
    """An HTTP server that serves the WSGI application `app` in a background thread from construction until
    `close`. `host` may be the unix:// URL of a socket.
    """

    def __init__(self, host: str, port: int, app: App) -> None:
        self._server = _Server(host, port, app)
        self.host, self.port = host, self._server.port
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, name=f"http-{self.port}"
        )
        self._thread.start()

    @property
    def url(self) -> str:
        """Return the base URL, such as http://127.0.0.1:4566."""
        return f"http://{self.host}:{self.port}"

    def close(self) -> None:
        """Stop listening and wait until every server thread has exited."""
        threading.Thread(target=self._server.shutdown).start()
        while self._thread.is_alive():  # Repeat, because the server may accept another connection meanwhile.
            self._server.close_connections()
            self._thread.join(0.05)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def reply(start: StartResponse, status: int, body: bytes, content_type: str = "text/plain") -> list[bytes]:
    """Start a WSGI response with the given status and content type, and return its body."""
    head = [("Content-Type", content_type), ("Content-Length", str(len(body)))]
    start(f"{status} {HTTPStatus(status).phrase}", head)
    return [body]


def reply_json(start: StartResponse, value: object, status: int = 200) -> list[bytes]:
    """Start a WSGI response and return `value`, encoded as JSON, as its body."""
    return reply(start, status, json.dumps(value).encode(), "application/json")


def read_body(environ: Environ) -> bytes:
    """Return the request body, whether it has a Content-Length or uses chunked encoding."""
    source = environ["wsgi.input"]
    if length := int(environ.get("CONTENT_LENGTH") or 0):
        return bytes(source.read(length))
    return bytes(source.read()) if environ.get("wsgi.input_terminated") else b""


def control_app(controls: Mapping[str, Control]) -> App:
    """Return an application that passes the body of each request to the handler for its path."""

    def handle(environ: Environ, start: StartResponse) -> Iterable[bytes]:
        path, body = environ["PATH_INFO"], read_body(environ)
        if path not in controls:
            return reply_json(start, {"error": f"no such control: {path}"}, 404)
        try:
            return reply_json(start, controls[path](body))
        except (LookupError, TypeError, ValueError) as error:
            return reply_json(start, {"error": str(error)}, 400)

    return handle
