"""HTTP server for the agent's API.

The full API is served on a Unix socket that only the agent's user can open. A subset is served on a second
socket for the web console. Every response except the metrics and the event stream is JSON: either a report,
or `{"error": …, "hint": …}` with a matching HTTP status. Every wait has a timeout.
"""

import asyncio
import difflib  # noqa: F401 (a mistyped name must not make the event loop import it)
import grp
import logging
import os
from pathlib import Path

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent import version
from agent.api.transport.caller import CallerMiddleware
from agent.api.transport.listener import serve_on
from agent.api.transport.responses import (
    HttpError,
    on_http_error,
    on_internal_error,
    on_routing_error,
    on_timeout,
    to_json,
)
from agent.server.backend.backend import Backend
from agent.server.openapi import openapi
from agent.server.routes.cluster import ClusterEndpoints
from agent.server.table import operations

CONSOLE_GROUP = "kagemusha-console"

_log = logging.getLogger(__name__)


def _build_application(backend: Backend, api: ClusterEndpoints, *, console: bool) -> Starlette:
    offered = [operation for operation in operations(backend, api) if operation.console or not console]

    async def describe(_request: Request) -> Response:
        return to_json(openapi(offered, await asyncio.to_thread(version)))

    return Starlette(
        routes=[*(operation.route() for operation in offered), Route("/v1/openapi.json", describe)],
        middleware=[Middleware(CallerMiddleware)],
        exception_handlers={
            HttpError: on_http_error,
            HTTPException: on_routing_error,
            TimeoutError: on_timeout,
            Exception: on_internal_error,
        },
    )


async def serve(backend: Backend, socket_path: Path) -> None:
    """Serve the full API on the Unix socket `socket_path` until cancelled, then remove the socket."""
    api = ClusterEndpoints(backend)
    await serve_on(socket_path, _build_application(backend, api, console=False), api.shut_down)


async def serve_console(backend: Backend, directory: Path) -> None:
    """Serve the web console's subset of the API until cancelled, on a socket that its group can open.

    If the socket cannot be created, log a warning and return, because the agent works without a console.
    """
    api = ClusterEndpoints(backend, privileged=False)
    try:
        group = await asyncio.to_thread(_prepare_socket_directory, directory)
        await serve_on(
            directory / "agent.sock",
            _build_application(backend, api, console=True),
            api.shut_down,
            group=group,
        )
    except OSError as error:
        _log.warning("cannot serve the API for the web console: %s: %s", error.filename, error.strerror)


def _prepare_socket_directory(directory: Path) -> int | None:
    """Create the directory of the console's socket, and return the ID of the group that may use it.

    The installation packages create that group. If it does not exist, or the agent is unprivileged as in
    `kage demo`, return None: the console then runs as the agent's own user.
    """
    directory.mkdir(mode=0o750, exist_ok=True)
    try:
        group = grp.getgrnam(CONSOLE_GROUP).gr_gid
        os.chown(directory, -1, group)
    except KeyError, PermissionError:
        return None
    return group
