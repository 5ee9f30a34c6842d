"""The AWS API: moto, called for one request at a time, so that a conditional write is atomic."""

import io
import re
import threading
from collections.abc import Callable, Iterable
from urllib.parse import parse_qs

from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app

from agent.mock.aws.server.http import App, Environ, StartResponse, read_body

SIGNED_BY = re.compile(r"Credential=([^/]+)/\d+/[^/]+/([^/]+)/")
Response = tuple[str, list[tuple[str, str]], bytes]  # status, headers, body


class Api:
    """A WSGI application that passes each request to moto while it holds `lock`."""

    def __init__(self) -> None:
        self.moto: App = DomainDispatcherApplication(create_backend_app)
        self.lock = threading.RLock()
        # A hook that is called with the operation name after moto has handled a call, in the call's thread.
        self.applied: Callable[[str], None] = lambda _operation: None

    def __call__(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Handle one AWS API request."""
        _, _, operation = identify(environ, buffer_body(environ))
        status, headers, content = self.forward(environ)
        self.applied(operation)
        start(status, headers)
        return [content]

    def forward(self, environ: Environ) -> Response:
        """Return moto's complete response to a request whose body is buffered."""
        heads: list[tuple[str, list[tuple[str, str]]]] = []

        def start(status: str, headers: list[tuple[str, str]], _error: object = None) -> None:
            heads.append((status, headers))

        with self.lock:
            content = b"".join(self.moto(environ, start))
        return *heads[0], content


def buffer_body(environ: Environ) -> bytes:
    """Read and return the request's body, so that a slow client cannot delay moto. It can be read again."""
    body = read_body(environ)
    environ |= {"wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}
    environ.pop("HTTP_TRANSFER_ENCODING", None)  # `read_body` has already joined the chunks.
    return body


def identify(environ: Environ, body: bytes) -> tuple[str, str, str]:
    """Return the access key ID, the service and the operation (such as "ec2:ReplaceRoute") of a request."""
    signed = SIGNED_BY.search(environ.get("HTTP_AUTHORIZATION", ""))
    key, service = signed.groups() if signed else ("", "")
    if target := environ.get("HTTP_X_AMZ_TARGET"):
        action = target.rpartition(".")[2]
    else:
        named = parse_qs(body.decode("latin1")).get("Action")
        action = named[0] if named else f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}"
    return key, service, f"{service}:{action}"
