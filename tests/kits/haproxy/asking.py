"""Clients of a load balancer, and its operators."""

from __future__ import annotations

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
from recovery_kits.haproxy.members import SeenPool, read
from tests.support.ports import free_port

IN_FULL = os.environ.get("KAGE_BALANCER") == "all"  # `make test-long`: as many requests as are promised


def free_place() -> HostPort:
    """Nobody else's, on an address of loopback that nobody uses."""
    return HostPort("127.0.7.1", free_port())


class Visitor:
    """A client that asks again and again, each time by a new connection."""

    def __init__(self, visit: Callable[[], str]) -> None:
        self._ask, self._ends = visit, threading.Event()
        self.answers, self.errors = list[str](), list[str]()
        self._thread = threading.Thread(target=self._visit)

    def __enter__(self) -> Visitor:
        self._thread.start()
        return self

    def __exit__(self, *_raised: object) -> None:
        self._ends.set()
        self._thread.join(10)

    def _visit(self) -> None:
        while not self._ends.wait(0.002):
            try:
                self.answers.append(self._ask())
            except (OSError, http.client.HTTPException) as error:
                self.errors.append(repr(error))


def ask(
    at: HostPort, path: str = "/", cookies: dict[str, str] | None = None, source: str = "127.0.0.1"
) -> str:
    """Who answered; raises OSError, also for another status than 200. `cookies` are kept as browsers do."""
    cookies = {} if cookies is None else cookies
    sent = {"Cookie": "; ".join(f"{name}={value}" for name, value in cookies.items())}
    status, body, headers = answer(at, path, headers=sent if cookies else {}, source=source)
    if (told := headers.get("Set-Cookie")) is not None:
        name, _, value = told.partition(";")[0].partition("=")
        cookies[name] = value
    if status != 200:
        raise ConnectionError(f"{status}: {body}")
    return body


def answer(
    at: HostPort,
    path: str = "/",
    *,
    method: str = "GET",
    headers: Mapping[str, str] = MappingProxyType({}),
    source: str = "127.0.0.1",
) -> tuple[int, str, Message]:
    """Status, body and headers, whatever they are; raises OSError where there are none."""
    with closing(http.client.HTTPConnection(at.host, at.port, 60, (source, 0))) as connection:
        connection.request(method, path, headers=dict(headers))
        got = connection.getresponse()
        return got.status, got.read().decode(), got.headers


def order(socket_path: Path, line: str) -> str:
    """What HAProxy answers."""
    with socket.socket(socket.AF_UNIX) as orders:
        orders.connect(str(socket_path))
        orders.sendall(f"{line}\n".encode())
        return orders.makefile().read()


async def until(duty: Coroutine[None, None, None], seen: Callable[[], object]) -> None:
    """Have a duty done until that is so; raises what ends the duty."""
    task = asyncio.create_task(duty)
    async with asyncio.timeout(20):
        while not task.done() and not await asyncio.to_thread(seen):  # noqa: ASYNC110 (it tells nobody)
            await asyncio.sleep(0.01)
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


@contextmanager
def serving(tools: Tools, pool: Pool, **more: Any) -> Iterator[HostPort]:
    """Where that pool answers meanwhile."""
    at = free_place()
    kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=pool, **more), tools)
    asyncio.run(kit.restore())
    try:
        yield at
    finally:
        asyncio.run(kit.force_remove())


def orders_of(tools: Tools) -> Path:
    """The socket by which HAProxy takes orders."""
    return tools.site.runtime_dir / "haproxy" / tools.tag / "orders"


def seen(tools: Tools) -> SeenPool:
    """What HAProxy says of the pool `shop`."""
    return read("shop", order(orders_of(tools), "show stat"), {})
