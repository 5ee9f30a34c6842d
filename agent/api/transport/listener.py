"""Runs a uvicorn server inside an existing event loop, for the agent's API and for the web console.

Invariants:
- Excess connections are rejected, so that clients cannot delay the heartbeats that share the event loop.
- Every wait has a timeout.
"""

import asyncio
import contextlib
import errno
import os
import socket
import ssl
import stat
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, NamedTuple

import uvicorn
from starlette.applications import Starlette

MAX_CONNECTIONS = 64  # Further concurrent connections receive a plain-text 503 response.
LISTEN_BACKLOG = 128  # Connections that may wait to be accepted.
SHUTDOWN_TIMEOUT_S = 1  # At shutdown, requests that are still open are cancelled after this time.
_SETUP_ITERATIONS = 3  # The event loop needs these to hand an accepted connection to uvicorn.


async def serve_on(
    path: Path, application: Starlette, on_shutdown: Callable[[], None], *, group: int | None = None
) -> None:
    """Serve `application` on the Unix socket `path` until cancelled.

    On cancellation, call `on_shutdown`, stop within about `SHUTDOWN_TIMEOUT_S` and remove the socket. Only
    the socket's owner and `group`, if given, can connect. A stale socket is replaced. Raise `OSError`
    (EADDRINUSE) if another agent is listening on the path.
    """
    with _bound_socket(path, group) as listener:
        await run(application, listener, on_shutdown)


class Certificate(NamedTuple):
    """Paths of the PEM files that hold a TLS certificate chain and its private key."""

    chain: str
    key: str


async def run(
    application: Starlette,
    listener: socket.socket,
    on_shutdown: Callable[[], None],
    *,
    certificate: Certificate | None = None,
    get_renewed: Callable[[], ssl.SSLContext | None] = lambda: None,
) -> None:
    """Serve `application` on a bound socket until cancelled, and close that socket.

    On cancellation, call `on_shutdown` and stop within about `SHUTDOWN_TIMEOUT_S`. Use TLS if `certificate`
    is given, and raise `OSError` (`ssl.SSLError`) if the certificate cannot be loaded. A new connection
    uses the certificate that `get_renewed` returns, if there is one.
    """

    def select_certificate(connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = get_renewed() or connection.context

    server = _EmbeddedServer(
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
            limit_concurrency=MAX_CONNECTIONS,
            backlog=LISTEN_BACKLOG,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
            ssl_certfile=certificate.chain if certificate is not None else None,
            ssl_keyfile=certificate.key if certificate is not None else None,
        )
    )
    server.config.load()
    if server.config.ssl is not None:
        server.config.ssl.sni_callback = select_certificate  # OpenSSL also calls it without a server name.
    with _Listener(fileno=listener.detach()) as paced:
        serving = asyncio.create_task(server.serve([paced]), name="api")
        try:
            await asyncio.shield(serving)
        finally:
            on_shutdown()
            server.stop_requested.set()
            await serving


class _Listener(socket.socket):
    """A listening socket that accepts at most one connection in each iteration of the event loop.

    asyncio calls accept() many times per wakeup, even after a call has failed for lack of file descriptors,
    and it schedules a retry for every failure. Those retries would multiply until no heartbeat is sent.
    """

    _has_tried = False

    def accept(self) -> tuple[socket.socket, Any]:
        if self._has_tried:
            raise BlockingIOError
        self._has_tried = True
        asyncio.get_running_loop().call_soon(setattr, self, "_has_tried", False)
        return super().accept()


class _EmbeddedServer(uvicorn.Server):
    """A uvicorn server that runs in the host program's event loop and leaves signal handling to that program.

    The main loop of uvicorn polls ten times per second, which costs 0.2 % of a core. This class waits on an
    event instead.
    """

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stop_requested = asyncio.Event()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop the server, and leave no connection open.

        asyncio abandons a connection that it has accepted but not yet set up when the server closes, and
        uvicorn abandons those that outlast its timeout.
        """
        for listener in sockets or ():
            asyncio.get_running_loop().remove_reader(listener)
        for _ in range(_SETUP_ITERATIONS):
            await asyncio.sleep(0)
        await super().shutdown(sockets)
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        await asyncio.sleep(0)  # A transport closes its socket in the loop's next iteration.

    async def main_loop(self) -> None:
        await self.stop_requested.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        yield


@contextlib.contextmanager
def _bound_socket(path: Path, group: int | None) -> Generator[socket.socket]:
    _remove_stale(path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        try:
            if group is not None:
                os.chown(path, -1, group)
            # There is no race: clients cannot connect until the server listens.
            path.chmod(0o600 if group is None else 0o660)
            yield listener
        finally:
            path.unlink(missing_ok=True)


def _remove_stale(path: Path) -> None:
    """Remove a socket file left behind by a dead agent.

    Raise `OSError` and remove nothing if the path is not a socket, or if an agent is still listening on it.
    """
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
        except TimeoutError, BlockingIOError:
            pass  # A process is listening, but it is too busy to accept the connection.
    raise OSError(errno.EADDRINUSE, "another agent is already listening on this socket", str(path))
