"""Tests of the `lb-health` responder with valid, malformed and slow clients."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from recovery_kits.lb_health import responder
from recovery_kits.lb_health.responder import MAX_CONNECTIONS, MAX_REQUEST_BYTES, ResponderConfig, reply
from tests.support.waiting import on_loop, until

REQUEST = b"GET /health HTTP/1.1\r\nHost: lb\r\n\r\n"


@asynccontextmanager
async def serving() -> AsyncIterator[tuple[int, responder.ProbeServer]]:
    """Run a probe server on the current event loop, and yield its port and the server."""
    probe_server = responder.ProbeServer("/health")
    listener = responder.listen(ResponderConfig("127.0.0.1", 0, "/health"))
    server = await asyncio.start_server(probe_server.serve, sock=listener, limit=MAX_REQUEST_BYTES)
    async with server:
        yield listener.getsockname()[1], probe_server
        await until(lambda: not probe_server._open)


async def exchange(port: int, request: bytes) -> bytes:
    """Send a request and return the response up to the close, or b"" if the connection is reset."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.close()


@pytest.mark.parametrize(
    ("line", "status"),
    [
        (b"GET /health HTTP/1.1", b"200 OK"),
        (b"GET /health HTTP/1.0", b"200 OK"),
        (b"HEAD /health HTTP/1.1", b"200 OK"),
        (b"OPTIONS /health HTTP/1.0", b"200 OK"),  # HAProxy's default health check.
        (b"GET / HTTP/1.1", b"404 Not Found"),
        (b"GET /health/ HTTP/1.1", b"404 Not Found"),
        (b"GET /health?x=1 HTTP/1.1", b"404 Not Found"),
    ],
)
def test_only_configured_path_returns_200(line: bytes, status: bytes) -> None:
    answer = reply(line + b"\r\nHost: lb\r\n\r\n", "/health")
    assert answer.startswith(b"HTTP/1.1 " + status + b"\r\n")
    _, _, body = answer.partition(b"\r\n\r\n")
    assert bool(body) is not line.startswith(b"HEAD")


@pytest.mark.parametrize(
    "header",
    [
        b"PROXY TCP4 10.0.3.9 10.0.3.4 51234 8081\r\n",
        b"PROXY UNKNOWN\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes((10, 0, 3, 9, 10, 0, 3, 4, 200, 34, 31, 145)),
        b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",  # LOCAL: the load balancer's own connection.
    ],
    ids=["v1", "v1 unknown", "v2", "v2 local"],
)
@on_loop
async def test_responder_accepts_proxy_protocol_header(header: bytes) -> None:
    async with serving() as (port, _):
        assert b" 200 " in await exchange(port, header + REQUEST)


@pytest.mark.slow
@pytest.mark.parametrize(
    "garbage",
    [
        b"\r\n\r\n" * 3,
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",  # The start of a TLS ClientHello.
        b"POST /health HTTP/1.1\r\n\r\n",
        b"GET /health\r\n\r\n",
        b"GET /health HTTP/2.0\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\n",
        b"GET /a b HTTP/1.1\r\n\r\n",
        b"GET /" + b"x" * MAX_REQUEST_BYTES + b" HTTP/1.1\r\n\r\n",
        b"x" * 3 * MAX_REQUEST_BYTES,
    ],
    ids=lambda garbage: repr(garbage[:16]),
)
@on_loop
async def test_responder_closes_malformed_request_and_serves_next(garbage: bytes) -> None:
    async with serving() as (port, _):
        assert await exchange(port, garbage) == b""
        assert b" 200 " in await exchange(port, REQUEST)


@on_loop
async def test_responder_closes_incomplete_request_after_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responder, "REQUEST_TIMEOUT_S", 0.05)
    async with serving() as (port, _):
        assert await exchange(port, b"GET /health HT") == b""


@on_loop
async def test_idle_connections_do_not_block_health_checks() -> None:
    async with serving() as (port, door):
        held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3 * MAX_CONNECTIONS)]
        await until(lambda: len(door._open) == MAX_CONNECTIONS)
        assert b" 200 " in await exchange(port, REQUEST)
        assert len(door._open) <= MAX_CONNECTIONS
        for _, writer in held:
            writer.close()


@on_loop
async def test_responder_handles_fragmented_request() -> None:
    async with serving() as (port, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for octet in REQUEST:
            writer.write(bytes([octet]))
            await writer.drain()
        assert b" 200 " in await reader.read()
        writer.close()
