"""An HTTP server on the loopback interface whose response a test can change, as a target of health checks."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field


def response(status: int = 200, body: str = "ok") -> bytes:
    return f"HTTP/1.1 {status} X\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


@dataclass
class HealthServer:
    """The server's port, the bytes with which it responds (None: never), and the requests so far."""

    port: int = 0
    reply: bytes | None = response()
    requests: list[bytes] = field(default_factory=list)
    delay_s: float = 0.0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            self.requests.append(await reader.read(65_536))
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            if self.reply is None:
                await reader.read()
            else:
                writer.write(self.reply)
        writer.close()


@asynccontextmanager
async def health_server(status: int = 200, tls: ssl.SSLContext | None = None) -> AsyncIterator[HealthServer]:
    state = HealthServer(reply=response(status))
    server = await asyncio.start_server(state.serve, "127.0.0.1", 0, ssl=tls)
    state.port = server.sockets[0].getsockname()[1]
    try:
        yield state
    finally:
        server.close()
