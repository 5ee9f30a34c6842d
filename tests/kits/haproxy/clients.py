"""Test clients for a load balancer: HTTP requests, HAProxy's admin socket, and helpers that run the kit."""

import asyncio
import http.client
import os
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from email.message import Message
from pathlib import Path
from types import MappingProxyType
from typing import Any

from agent.config.schema.balancer_pools import Pool
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.members import PoolStats, parse_stats
from tests.support.ports import free_port

# Set by `make soak ONLY=repetitions`, which sends the full number of requests.
FULL_RUN = os.environ.get("KAGE_BALANCER") == "all"


def free_address() -> HostPort:
    """Return a free port on a loopback address that is reserved for these tests."""
    return HostPort("127.0.7.1", free_port())


class BackgroundClient:
    """A context manager that calls `visit` repeatedly in a background thread and records results and
    errors.
    """

    def __init__(self, visit: Callable[[], str], pause_s: float = 0.002) -> None:
        self._request, self._pause_s, self._stop = visit, pause_s, threading.Event()
        self.answers, self.errors = list[str](), list[str]()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> BackgroundClient:
        self._thread.start()
        return self

    def __exit__(self, *_raised: object) -> None:
        self._stop.set()
        self._thread.join(60)

    def _run(self) -> None:
        while not self._stop.wait(self._pause_s):
            try:
                self.answers.append(self._request())
            except (OSError, http.client.HTTPException) as error:
                self.errors.append(repr(error))


def http_get(
    at: HostPort, path: str = "/", cookies: dict[str, str] | None = None, source: str = "127.0.0.1"
) -> str:
    """Send a GET request and return the body, which is normally the name of the backend that served it.

    Raise `OSError` on a connection error or any status other than 200. `cookies` is updated as in a browser.
    """
    cookies = {} if cookies is None else cookies
    cookie_header = {"Cookie": "; ".join(f"{name}={value}" for name, value in cookies.items())}
    status, body, headers = http_request(at, path, headers=cookie_header if cookies else {}, source=source)
    if (set_cookie := headers.get("Set-Cookie")) is not None:
        name, _, value = set_cookie.partition(";")[0].partition("=")
        cookies[name] = value
    if status != 200:
        raise ConnectionError(f"{status}: {body}")
    return body


def http_request(
    at: HostPort,
    path: str = "/",
    *,
    method: str = "GET",
    headers: Mapping[str, str] = MappingProxyType({}),
    source: str = "127.0.0.1",
) -> tuple[int, str, Message]:
    """Send an HTTP request and return its status, body and headers. Raise `OSError` if the connection
    fails.
    """
    with closing(http.client.HTTPConnection(at.host, at.port, 60, (source, 0))) as connection:
        connection.request(method, path, headers=dict(headers))
        response = connection.getresponse()
        return response.status, response.read().decode(), response.headers


def admin_command(socket_path: Path, line: str) -> str:
    """Send a command to HAProxy's admin socket and return the response."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(socket_path))
        connection.sendall(f"{line}\n".encode())
        return connection.makefile().read()


async def run_until(coroutine: Coroutine[None, None, None], condition: Callable[[], object]) -> None:
    """Run a background task until the condition holds, and then cancel it. Re-raise any error of the task."""

    def holds() -> bool:
        # A condition can return an empty list, which may be filled before the event loop examines it.
        return bool(condition())

    task = asyncio.create_task(coroutine)
    async with asyncio.timeout(20):
        while not task.done() and not await asyncio.to_thread(holds):  # noqa: ASYNC110 (no event exists)
            await asyncio.sleep(0.01)
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


@contextmanager
def serving(tools: Tools, pool: Pool, **more: Any) -> Iterator[HostPort]:
    """Run a load balancer for the pool, and yield the address on which it listens."""
    at = free_address()
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool, **more), tools)
    asyncio.run(kit.restore())
    try:
        yield at
    finally:
        asyncio.run(kit.force_remove())


def admin_socket_path(tools: Tools) -> Path:
    """Return the path of HAProxy's admin socket."""
    return tools.site.runtime_dir / "haproxy" / tools.tag / "orders"


def pool_stats(tools: Tools) -> PoolStats:
    """Return HAProxy's current statistics for the pool `shop`."""
    return parse_stats("shop", admin_command(admin_socket_path(tools), "show stat"), {})
