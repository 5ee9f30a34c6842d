"""A backend web server for load balancer tests. It replies with its own name and has a configurable capacity.

`python -m tests.machines.member NAME ADDRESS PORT [CONCURRENCY SERVICE_TIME_MS]` serves at most CONCURRENCY
requests at a time and sleeps for SERVICE_TIME_MS in each. This limits its throughput while using almost no
CPU time. `/login` sets a session cookie, `/static` is cacheable, and `/health` is answered immediately.
"""

import asyncio
import secrets
import sys


class Backend:
    """A minimal HTTP server with a concurrency limit and a fixed service time per request."""

    def __init__(self, name: str, concurrency: int = 1000, service_time_ms: float = 0) -> None:
        self._name, self._service_time_s, self._slots = (
            name,
            service_time_ms / 1_000,
            asyncio.Semaphore(concurrency),
        )

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve the requests of one connection until the client closes it."""
        try:
            while True:
                path = (await reader.readuntil(b"\r\n\r\n")).split(b" ", 2)[1]
                if path != b"/health":
                    async with self._slots:
                        await asyncio.sleep(self._service_time_s)
                writer.write(self._response(path))
                await writer.drain()
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()  # The client has disconnected.

    def _response(self, path: bytes) -> bytes:
        session = f"Set-Cookie: JSESSIONID={secrets.token_hex()}\r\n" if path == b"/login" else ""
        lifetime = "Cache-Control: max-age=3600\r\n" if path == b"/static" else ""
        body = f"{self._name}\n"
        return f"HTTP/1.1 200 OK\r\n{session}{lifetime}Content-Length: {len(body)}\r\n\r\n{body}".encode()


async def _run(
    name: str, host: str, port: str, concurrency: str = "1000", service_time_ms: str = "0"
) -> None:
    member = Backend(name, int(concurrency), float(service_time_ms))
    async with await asyncio.start_server(member.serve, host, int(port), backlog=1024) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_run(*sys.argv[1:]))
