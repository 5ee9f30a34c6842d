"""Raw HTTP requests to the API socket."""

import http.client
import json
import socket
from pathlib import Path
from typing import Any


def api_request(path: Path, method: str, target: str, body: bytes | None = None) -> tuple[int, Any]:
    """Send one HTTP request to the Unix socket `path`, and return the status code and the decoded JSON
    body.
    """
    connection = http.client.HTTPConnection("localhost", timeout=10)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(10)
    connection.sock.connect(str(path))
    try:
        connection.request(method, target, body)
        response = connection.getresponse()
        assert response.headers["content-type"] == "application/json"
        return response.status, json.loads(response.read())
    finally:
        connection.close()
