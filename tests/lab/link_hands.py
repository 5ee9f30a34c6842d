"""Test driver that runs NBD operations inside a guest: `python -m tests.lab.link_hands VERB [JSON]`.

It prints the result as one line of JSON, or {"error": …, "errno": …} for an NbdError. The operation `watch`
prints one line when it starts listening, and then one line for each dead link.
"""

import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any

from agent.process.runner import Runner
from recovery_kits.mirror.nbd.devices import (
    _INDEX,
    DeadLinkListener,
    _send_command,
    connect,
    disconnect,
    find,
    reconfigure,
)
from recovery_kits.mirror.nbd.genetlink import attributes, u32
from recovery_kits.mirror.nbd.negotiation import negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.leg_server import DiskServer

USER_TIMEOUT_MS = 600_000  # Long enough that only the NBD request timeout can end a link.
NEGOTIATION_S, STOP_S = 60.0, 10.0
NBD_CMD_STATUS, NBD_ATTR_DEVICE_LIST, NBD_DEVICE_CONNECTED = 5, 9, 2  # From linux/nbd-netlink.h.


class LinkDriver:
    """The NBD operations that tests can call by name. Each return value is printed as JSON."""

    async def serve(self, **export: Any) -> None:
        await self._server(export).start()

    async def stop(self, **export: Any) -> None:
        await self._server(export).stop(timeout_s=STOP_S)

    async def connect(self, address: str, port: int, name: str, identifier: str, timeout_s: int) -> int:
        session = await negotiate(address, port, name, timeout_s=NEGOTIATION_S)
        with session.detach(user_timeout_ms=USER_TIMEOUT_MS) as sock:
            return await connect(
                sock,
                session.size_bytes,
                session.flags,
                identifier=identifier,
                request_timeout_s=timeout_s,
                dead_connection_timeout_s=3_600,
            )

    async def reconfigure(self, index: int, address: str, port: int, name: str, identifier: str) -> None:
        session = await negotiate(address, port, name, timeout_s=NEGOTIATION_S)
        with session.detach(user_timeout_ms=USER_TIMEOUT_MS) as sock:
            await reconfigure(index, sock, identifier=identifier)

    async def disconnect(self, index: int) -> float:
        started = time.monotonic()
        await disconnect(index)
        return time.monotonic() - started

    async def connected(self, index: int) -> bool | None:
        """Return whether a device is configured or held open, or None if it does not exist."""
        (reply,) = _send_command(NBD_CMD_STATUS, u32(_INDEX, index))
        for _, device in attributes(reply.attributes.get(NBD_ATTR_DEVICE_LIST, b"")):
            return dict(attributes(device))[NBD_DEVICE_CONNECTED] != b"\0"
        return None

    async def find(self, identifier: str) -> int | None:
        return find(identifier)

    async def watch(self) -> None:
        with await DeadLinkListener.listen() as links:
            print("listening", flush=True)
            while True:
                print(f"dead {await links.next()}", flush=True)

    def _server(self, export: dict[str, Any]) -> DiskServer:
        export |= {"peers": tuple(export["peers"]), "listen": tuple(export["listen"])}
        return DiskServer(Export(**export), Path("/run/kagemusha/nbd"), Runner(Path("/run/kagemusha/output")))


async def main(verb: str, arguments: str = "{}") -> None:
    """Run the NBD operation `verb` with keyword arguments given as JSON, and print its result."""
    try:
        answer = await getattr(LinkDriver(), verb)(**json.loads(arguments))
    except NbdError as error:
        answer = {"error": str(error), "errno": error.errno}
    print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
