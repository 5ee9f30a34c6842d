"""A minimal RPC protocol with which a test calls recovery kits that run in a guest without an agent.

A driver process in the guest serves HTTP on the Unix socket SOCKET, and prints "ready" once it listens.
Requests and responses are JSON:

    {"do": "restore", …} -> {"answer": …}, or {"error": "the reason of a KitError"}
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from recovery_kits.contract import KitError

if TYPE_CHECKING:
    from tests.lab.guest import Guest

SOCKET = "/run/kagemusha/hands.sock"
Handler = Callable[[dict[str, Any]], Awaitable[Any]]


async def handle_connection(
    handler: Handler, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Read one HTTP request, pass its JSON body to `handler`, and send back the result or the KitError."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    length = int(head.partition("content-length:")[2].split("\r\n")[0])
    request = json.loads(await reader.readexactly(length))
    try:
        body = json.dumps({"answer": await handler(request)})
    except KitError as error:
        body = json.dumps({"error": error.reason})
    writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body.encode())}\r\n\r\n{body}".encode())
    await writer.drain()
    writer.close()


async def serve(handler: Handler) -> None:
    """Serve requests on SOCKET with `handler` until the process is terminated."""
    Path(SOCKET).parent.mkdir(parents=True, exist_ok=True)
    Path(SOCKET).unlink(missing_ok=True)  # noqa: ASYNC240
    server = await asyncio.start_unix_server(lambda r, w: handle_connection(handler, r, w), SOCKET)
    print("ready", flush=True)
    async with server:
        await server.serve_forever()


def call_driver(guest: Guest, timeout_s: float, action: str, **fields: Any) -> Any:
    """Call the kit driver in `guest` from the host and return its result. A kit error raises
    AssertionError.
    """
    response = guest.http(SOCKET, "POST", "/", json.dumps({"do": action, **fields}), timeout_s)
    body = json.loads(response["text"])
    assert "answer" in body, body
    return body["answer"]
