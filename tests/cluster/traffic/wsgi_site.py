"""A WSGI application for gunicorn that records every request that it executes.

It runs on the system's Python, so it imports only the standard library. `KAGE_NODE` is the name with which it
responds, and `EXECUTION_LOG` is the file to which it appends the query string of each request.
"""

from __future__ import annotations

import base64
import hashlib
import os
import socket
import time
from pathlib import Path
from wsgiref.types import StartResponse, WSGIEnvironment

SLOW_REQUEST_S = 2.0
TEXT_FRAME, MASKED = 0x81, 0x80
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # From RFC 6455.


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Respond with the node's name and the request's body. /slow waits first, and /stream is a WebSocket."""
    path, node = environ["PATH_INFO"], os.environ["KAGE_NODE"].encode()
    if path != "/health":
        with Path(os.environ["EXECUTION_LOG"]).open("a") as log:
            log.write(environ["QUERY_STRING"] + "\n")
    if path == "/stream":
        _serve_websocket(environ["gunicorn.socket"], environ["HTTP_SEC_WEBSOCKET_KEY"], node)
        raise StopIteration  # This makes gunicorn close the connection without an HTTP response.
    if path == "/slow":
        time.sleep(SLOW_REQUEST_S)
    body = node + b" " + environ["wsgi.input"].read()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


def _serve_websocket(connection: socket.socket, key: str, node: bytes) -> None:
    """Accept a WebSocket, and echo each short text message after the node's name until the client leaves."""
    digest = hashlib.sha1((key + _WEBSOCKET_GUID).encode(), usedforsecurity=False).digest()
    connection.sendall(
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Accept: " + base64.b64encode(digest) + b"\r\n\r\n"
    )
    with connection.makefile("rb") as frames:
        while (header := frames.read(2)) and header[0] == TEXT_FRAME:
            mask = frames.read(4)
            reply = node + b" " + apply_mask(frames.read(header[1] & ~MASKED), mask)
            connection.sendall(bytes([TEXT_FRAME, len(reply)]) + reply)


def apply_mask(payload: bytes, mask: bytes) -> bytes:
    """Mask or unmask the payload of a WebSocket frame."""
    return bytes(byte ^ mask[index % 4] for index, byte in enumerate(payload))
