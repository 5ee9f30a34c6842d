"""A server for the two DynamoDB calls of the arbiter, for benchmarks with hundreds of requests per second.

The full AWS test server needs more CPU time for a request than the agent that sends it, on the same host.
"""

import asyncio
import json
import os
import re
import sys
from contextlib import closing, suppress
from functools import partial
from typing import Any

PORT = 4566
LATENCY_S = 0.005


def _respond(items: dict[str, Any], request: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    """Execute a GetItem or a conditional PutItem, and return the HTTP status and the response."""
    if "Key" in request:
        item = items.get(request["Key"]["id"]["S"])
        return 200, {"Item": item} if item else {}
    key, expected = request["Item"]["id"]["S"], request.get("ExpressionAttributeValues", {}).get(":expected")
    if items.get(key, {}).get("version") != expected:
        return 400, {"__type": "ConditionalCheckFailedException", "message": "The conditional request failed"}
    items[key] = request["Item"]
    return 200, {}


async def _serve(items: dict[str, Any], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(EOFError, ConnectionError):
        while length := re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n")):
            status, response = _respond(items, json.loads(await reader.readexactly(int(length[1]))))
            await asyncio.sleep(LATENCY_S)
            body = json.dumps(response).encode()
            writer.write(b"HTTP/1.1 %d -\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))


async def _main(address: str) -> None:
    async with await asyncio.start_server(partial(_serve, {}), address, PORT, backlog=1_024) as server:
        print("listening", flush=True)
        await server.serve_forever()


if __name__ == "__main__":
    with suppress(PermissionError):  # A real arbiter does not compete with the nodes for CPU time.
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(2))
    asyncio.run(_main(sys.argv[1]))
