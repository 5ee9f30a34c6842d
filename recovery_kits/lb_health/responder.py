"""A standalone process that answers health checks on one port, isolated from the agent's event loop.

Usage: `python -I -S responder.py OWNER CONFIG`, where OWNER identifies the resource and CONFIG is JSON. The
command exits with 0 once the port is open, and the server continues as a daemon in its own session. It
needs no third-party packages and imports everything at its start, so an upgrade does not affect it.

Invariants:
- A client may use at most `REQUEST_TIMEOUT_S` seconds and `MAX_REQUEST_BYTES` bytes for its request.
- At most `MAX_CONNECTIONS` connections are open, and a new one closes the oldest. A client that holds
  connections open therefore cannot lock out the load balancer.
- A connection that does not send a valid HTTP request is closed without a response.
- The responder outlives the agent, because resources stay in service without one. A restarted agent finds it
  by its process name, file name and arguments, so these must not change between releases.
"""

import asyncio
import json
import os
import re
import socket
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from agent.system.imports import complete_imports

MAX_CONNECTIONS = 64  # A load balancer needs one or two connections for each of its Availability Zones.
REQUEST_TIMEOUT_S = 3.0
MAX_REQUEST_BYTES = 4_096  # The limit for the request line and headers.
_REQUEST = re.compile(rb"(GET|HEAD|OPTIONS) (/[!-~]*) HTTP/1\.[01]\r\n")
_PROXY_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"  # The signature of a PROXY protocol version 2 header.
_BACKLOG = 16  # The listen backlog.
NAME = "lb-health"  # The process name in /proc/PID/comm.


@dataclass(frozen=True)
class ResponderConfig:
    """The settings of a health check responder.

    They are passed as JSON, so the field names must not change.
    """

    address: str  # The address to listen on.
    port: int
    path: str | None  # The path that is answered with status 200, or None for TCP health checks.

    def to_json(self) -> str:
        """Serialize the settings as JSON for the responder's command line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> ResponderConfig | None:
        """Parse responder settings from the JSON on a command line. Return None if the text is invalid."""
        try:
            return cls(**json.loads(text))
        except ValueError, TypeError:
            return None


class ProbeServer:
    """Handles health check connections, with limits on their number and duration."""

    def __init__(self, path: str | None) -> None:
        self._path = path
        self._open: dict[asyncio.WriteTransport, None] = {}  # An ordered set, oldest first.

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one health check connection, and close it."""
        if len(self._open) >= MAX_CONNECTIONS:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.abort()
        self._open[writer.transport] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                if self._path is not None:
                    writer.write(reply(await _read_request_head(reader), self._path))
        except TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            writer.transport.abort()
        finally:
            self._open.pop(writer.transport, None)
            writer.close()


async def _read_request_head(reader: asyncio.StreamReader) -> bytes:
    """Read an HTTP request's line and headers, skipping any PROXY protocol header from the load balancer.

    Source: "The PROXY protocol, versions 1 & 2", sections 2.1 and 2.2.
    """
    prefix = await reader.readexactly(len(_PROXY_V2_SIGNATURE))  # Every valid request is longer than this.
    if prefix == _PROXY_V2_SIGNATURE:
        await reader.readexactly(2)
        await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        prefix = b""
    elif prefix.startswith(b"PROXY "):
        await reader.readuntil(b"\r\n")
        prefix = b""
    return prefix if b"\r\n\r\n" in prefix else prefix + await reader.readuntil(b"\r\n\r\n")


def reply(head: bytes, path: str) -> bytes:
    """Build the HTTP response to a health check: 200 for `path`, and 404 for any other path.

    Return b"" if `head` is not an HTTP/1 GET, HEAD or OPTIONS request.
    """
    request = _REQUEST.match(head)
    if request is None:
        return b""
    method, requested_path = request.groups()
    matches = requested_path == path.encode()
    status, body = ("200 OK", b"in service\n") if matches else ("404 Not Found", b"not here\n")
    headers = (
        f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n"
        "Cache-Control: no-store\r\nConnection: close\r\n\r\n"
    )
    return headers.encode() + (b"" if method == b"HEAD" else body)


def listen(config: ResponderConfig) -> socket.socket:
    """Create the responder's listening socket. Raise OSError if the address or port is unavailable."""
    family = socket.AF_INET6 if ":" in config.address else socket.AF_INET
    return socket.create_server((config.address, config.port), family=family, backlog=_BACKLOG)


async def serve(config: ResponderConfig, listener: socket.socket) -> None:
    """Answer health checks on `listener` until the process is killed."""
    handler = ProbeServer(config.path)
    server = await asyncio.start_server(
        handler.serve, sock=listener, limit=MAX_REQUEST_BYTES, backlog=_BACKLOG
    )
    await server.serve_forever()


def main(_owner: str, text: str) -> None:
    """Open the port and fork the server into the background, or exit with the error on stderr."""
    config = ResponderConfig(**json.loads(text))
    Path("/proc/self/comm").write_text(NAME)
    try:
        listener = listen(config)
    except OSError as error:
        sys.exit(f"cannot listen on {config.address} port {config.port}: {os.strerror(error.errno or 0)}")
    if os.fork():
        return
    os.setsid()
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(devnull, descriptor)
    complete_imports()
    asyncio.run(serve(config, listener))


if __name__ == "__main__":
    main(*sys.argv[1:])
