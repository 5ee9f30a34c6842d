"""Tests of how the console reads the agent's responses."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from agent.console.upstream import Upstream, UpstreamResponse


def request(socket_path: Path, reply: bytes) -> UpstreamResponse:
    """Send a request to a server that sends `reply` and closes the connection."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(reply)

    async def exchange() -> UpstreamResponse:
        async with await asyncio.start_unix_server(respond, socket_path):
            return await Upstream(socket_path).request("GET", "/v1/status")

    return asyncio.run(exchange())


@pytest.mark.parametrize("head", [b"HTTP/1.1 404 Not Found\r\nserver: a\r\n\r\n", b"HTTP/1.0 404\n\n"])
def test_response_has_the_status_and_the_whole_body(tmp_path: Path, head: bytes) -> None:
    assert request(tmp_path / "socket", head + b"{}") == UpstreamResponse(404, b"{}")


@pytest.mark.parametrize("reply", [b"", b"HTTP/1.1 200 OK\r\ncontent-le", b"SMTP 220 ready\r\n\r\n"])
def test_missing_truncated_or_foreign_head_is_a_connection_error(tmp_path: Path, reply: bytes) -> None:
    with pytest.raises(ConnectionError):
        request(tmp_path / "socket", reply)
