"""The web console's HTTP client for the local agent.

The client uses HTTP/1.0 over a Unix socket, so a response ends when the connection closes.

Invariants:
- The number of concurrent requests to the agent is bounded however many browsers are connected, so that the
  console cannot delay the agent's heartbeats.
- Reads and commands have separate limits, so that reads never make a command wait. Neither delays the
  settings, which revoke access.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import h11

SETTINGS = "/v1/console"
MAX_CONCURRENT_REQUESTS = 3  # Applies separately to reads and to commands (POST).
REQUEST_TIMEOUT_S = 15.0  # Longer than the agent's own timeout, so that its error message arrives first.
ADMIN_REQUEST_TIMEOUT_S = (
    70.0  # For requests with an admin token, such as applying a configuration on all nodes.
)
STREAM_IDLE_TIMEOUT_S = (
    5.0  # The agent sends a keep-alive every second, so a stream that is idle this long is dead.
)
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
MAX_LINE_BYTES = 4 * 1024 * 1024  # The stream sends the status of a large cluster as one line.


class UpstreamResponse(NamedTuple):
    """The status code and body of an HTTP response from the agent."""

    status: int
    body: bytes


class ServerSentEvent(NamedTuple):
    """One server-sent event from the agent's stream, with its data still encoded."""

    kind: str
    id: int
    data: bytes


class Upstream:
    """An asynchronous HTTP client for the console socket of the local agent."""

    def __init__(self, socket_path: Path) -> None:
        self.path, self._settings_slot = socket_path, asyncio.Semaphore()
        self._read_slots, self._command_slots = (
            asyncio.Semaphore(MAX_CONCURRENT_REQUESTS),
            asyncio.Semaphore(MAX_CONCURRENT_REQUESTS),
        )

    async def request(
        self, method: str, target: str, body: bytes = b"", *, admin_token: str = "", user: str = ""
    ) -> UpstreamResponse:
        """Send one request to the agent on behalf of `user`, and return the response.

        `admin_token`, if given, is sent as a bearer token. Raise OSError or TimeoutError if the agent does
        not respond.
        """
        headers = f"From: {quote(user, safe='')}\r\n"
        headers += f"Authorization: Bearer {admin_token}\r\n" if admin_token else ""
        # These requests check a node's access to AWS.
        route = target.partition("?")[0]
        is_long = admin_token or route.endswith(("/in-service", "/switchover", "/v1/plan", "/v1/ready"))
        slots = self._command_slots if method == "POST" else self._read_slots
        async with (
            asyncio.timeout(ADMIN_REQUEST_TIMEOUT_S if is_long else REQUEST_TIMEOUT_S),
            self._settings_slot if target == SETTINGS else slots,
            self._send_request(method, target, body, headers) as reader,
        ):
            status = await _read_status(reader)
            content = await reader.read(MAX_RESPONSE_BYTES)
            while chunk := await reader.read(MAX_RESPONSE_BYTES - len(content)):
                content += chunk
            return UpstreamResponse(status, content)

    async def stream_events(self, after: int) -> AsyncGenerator[ServerSentEvent]:
        """Yield the agent's server-sent events until the stream ends, resuming after the event ID `after`.

        Raise OSError or TimeoutError if the agent is unreachable or the stream stalls.
        """
        resume_header = f"Last-Event-ID: {after}\r\n" if after else ""
        async with self._send_request("GET", "/v1/stream", b"", resume_header) as reader:
            async with asyncio.timeout(STREAM_IDLE_TIMEOUT_S):
                if await _read_status(reader) != 200:
                    return
            fields = dict[bytes, bytes]()
            while True:
                async with asyncio.timeout(STREAM_IDLE_TIMEOUT_S):
                    line = await reader.readline()
                if not line.endswith(b"\n"):
                    return
                name, _, value = line.rstrip(b"\n").partition(b": ")
                if name:
                    fields[name] = value
                else:
                    yield ServerSentEvent(
                        fields[b"event"].decode(), int(fields.get(b"id", b"0")), fields[b"data"]
                    )
                    fields.clear()

    @asynccontextmanager
    async def _send_request(
        self, method: str, target: str, body: bytes, headers: str = ""
    ) -> AsyncIterator[asyncio.StreamReader]:
        reader, writer = await asyncio.open_unix_connection(str(self.path), limit=MAX_LINE_BYTES)
        try:
            headers = f"Host: agent\r\nContent-Length: {len(body)}\r\n{headers}"
            writer.write(f"{method} {target} HTTP/1.0\r\n{headers}\r\n".encode() + body)
            yield reader
        finally:
            writer.close()


async def _read_status(reader: asyncio.StreamReader) -> int:
    """Read the status line and headers of an HTTP response, and return the status code."""
    parser = h11.Connection(h11.CLIENT)
    try:
        while not isinstance(event := parser.next_event(), h11.Response):
            if event is h11.NEED_DATA:
                if not (line := await reader.readline()):  # Reading by line leaves the body in `reader`.
                    raise ConnectionError("the agent closed the connection without a complete response")
                parser.receive_data(line)
    except h11.RemoteProtocolError as error:
        raise ConnectionError(f"the agent did not send a valid HTTP response: {error}") from error
    return event.status_code
