"""A web server inside another program's event loop: the agent's, on a Unix socket, and the console's.

Keeps: a connection costs the heartbeats nothing that it could be refused for, and every wait has an end.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import stat
from collections.abc import Callable, Generator
from pathlib import Path
from typing import NamedTuple

import uvicorn
from starlette.applications import Starlette

LARGEST_CROWD = 64  # connections at a time; whoever comes then gets a 503, in plain text
WAITING = 128  # connections that aren't accepted yet
END_WITHIN_S = 1  # requests still open when the agent ends are cut after this long


async def serve_on(
    path: Path, application: Starlette, end: Callable[[], None], *, group: int | None = None
) -> None:
    """Serve until cancelled; then, after `end`, end within about `END_WITHIN_S` and remove the socket.

    Only its owner may open it, and a group that is given. A stale socket is replaced. Raises OSError
    (EADDRINUSE) when another agent answers there.
    """
    with _listening(path, group) as listener:
        await run(application, listener, end)


class Certificate(NamedTuple):
    """Files in PEM."""

    chain: str
    key: str


async def run(
    application: Starlette,
    listener: socket.socket,
    end: Callable[[], None],
    *,
    certificate: Certificate | None = None,
) -> None:
    """Serve until cancelled; then, after `end`, end within about `END_WITHIN_S`.

    With a certificate by TLS; raises OSError (ssl.SSLError) where it can't be used.
    """
    server = _Embedded(
        uvicorn.Config(
            application,
            http="h11",
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="warning",
            access_log=False,
            server_header=False,
            date_header=False,
            proxy_headers=False,
            limit_concurrency=LARGEST_CROWD,
            backlog=1,  # `_Embedded.startup` says why
            timeout_graceful_shutdown=END_WITHIN_S,
            ssl_certfile=certificate.chain if certificate is not None else None,
            ssl_keyfile=certificate.key if certificate is not None else None,
        )
    )
    serving = asyncio.create_task(server.serve([listener]), name="api")
    try:
        await asyncio.shield(serving)
    finally:
        end()
        server.ending.set()
        await serving


class _Embedded(uvicorn.Server):
    """A server inside somebody else's event loop: signals are the agent's business.

    uvicorn's own loop looks around ten times a second, which costs 0.2 % of a core; this one sleeps.
    """

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.ending = asyncio.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Listen, and let more connections wait than are accepted at a time.

        asyncio tries to accept as many as its backlog says, also where the first try has failed for want of
        descriptors, logs each and tries each again: one client would keep the loop from the heartbeats.
        """
        await super().startup(sockets)
        for listener in sockets or ():
            listener.listen(WAITING)

    async def main_loop(self) -> None:
        await self.ending.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        yield


@contextlib.contextmanager
def _listening(path: Path, group: int | None) -> Generator[socket.socket, None, None]:
    _remove_stale(path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        try:
            if group is not None:
                os.chown(path, -1, group)
            path.chmod(0o600 if group is None else 0o660)  # nobody can connect before the server listens
            yield listener
        finally:
            path.unlink(missing_ok=True)


def _remove_stale(path: Path) -> None:
    """Remove the socket that a dead agent left; a living agent's and other files are left alone."""
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise FileExistsError(errno.EEXIST, "not a socket", str(path))
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
        except (TimeoutError, BlockingIOError):
            pass  # somebody listens, too busy to answer
    raise OSError(errno.EADDRINUSE, "another agent answers there", str(path))
