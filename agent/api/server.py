"""The agent's HTTP API, on a Unix socket that only its owner may open, and a part of it on the console's.

Every answer but the metrics is JSON: a report, or `{"error": …, "hint": …}` with a fitting status. Every wait
has an end.
"""

from __future__ import annotations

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
from agent.api.routes.backend import Backend
from agent.api.routes.cluster import Endpoints
from agent.api.routes.openapi import openapi
from agent.api.routes.table import operations
from agent.api.transport.caller import KnowsAsker
from agent.api.transport.listener import serve_on
from agent.api.transport.responses import HttpError, on_defect, on_http, on_refused, on_timeout, to_json

CONSOLE_GROUP = "kagemusha-console"

_log = logging.getLogger(__name__)


def _application(backend: Backend, api: Endpoints, *, console: bool) -> Starlette:
    asked = [each for each in operations(backend, api) if each.console or not console]

    async def describe(_request: Request) -> Response:
        return to_json(openapi(asked, version()))

    return Starlette(
        routes=[*(each.route() for each in asked), Route("/v1/openapi.json", describe)],
        middleware=[Middleware(KnowsAsker)],
        exception_handlers={
            HttpError: on_refused,
            HTTPException: on_http,
            TimeoutError: on_timeout,
            Exception: on_defect,
        },
    )


async def serve(backend: Backend, socket_path: Path) -> None:
    """Serve until cancelled, as `agent.api.transport.listener` does."""
    api = Endpoints(backend)
    await serve_on(socket_path, _application(backend, api, console=False), api.end)


async def serve_console(backend: Backend, directory: Path) -> None:
    """The same for the console, on a socket that its group may open; the agent can do without."""
    api = Endpoints(backend, believed=False)
    try:
        group = _make_way(directory)
        await serve_on(
            directory / "agent.sock", _application(backend, api, console=True), api.end, group=group
        )
    except OSError as error:
        _log.warning("no console can reach this agent: %s: %s", error.filename, error.strerror)


def _make_way(directory: Path) -> int | None:
    """Make the folder, and say which group may use it.

    The packages make that group; without it the console runs as the agent's own user.
    """
    directory.mkdir(mode=0o750, exist_ok=True)
    try:
        group = grp.getgrnam(CONSOLE_GROUP).gr_gid
    except KeyError:
        return None
    os.chown(directory, -1, group)
    return group
