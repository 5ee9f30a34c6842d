"""Identification of the user behind an API request.

`kage` and the web console send the user name in the `From` header, and the agent records it in events. The
name is informational and grants no permission; `agent.server.routes.auth` handles authorization.
"""

import os
from contextvars import ContextVar
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from agent.api.reports.operation_record import REQUESTER
from agent.system.text import one_line
from agent.system.withholding import is_withheld

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

HEADER = "From"  # RFC 9110, section 10.1.2. The value is a percent-encoded user name.
OPERATION_HEADER = "Kage-Operation"  # The ID of the guided operation that sends the request.
# A request with this header gets no output of applications, scripts or checks in the sentences of a report.
WITHHOLD_HEADER = "Kage-Withhold"
MAX_NAME_LENGTH = 64

_caller: ContextVar[str] = ContextVar("asker", default="")


def current_caller() -> str:
    """Return the name of the user who sent the current request, or "" if the request named no user."""
    return _caller.get()


def set_caller(user: str) -> None:
    """Make the current task act on behalf of `user`."""
    _caller.set(user)


def wants_output(request: Request) -> bool:
    """Return whether the response to a request includes the output of applications, scripts and checks."""
    return WITHHOLD_HEADER not in request.headers


def local_user() -> str:
    """Return the name of the user who runs this process: the user who invoked sudo, or root."""
    return os.environ.get("SUDO_USER") or "root"  # Only root can open the agent's socket.


def caller_headers() -> dict[str, str]:
    """Return the HTTP headers that identify the calling user to the agent.

    They include the admin token in `KAGE_RIGHT`, which the web console sets when it runs `kage` as a
    subprocess.
    """
    identity, admin_token = (
        {HEADER: quote(local_user()[:MAX_NAME_LENGTH], safe="")},
        os.environ.get("KAGE_RIGHT"),
    )
    if operation := REQUESTER.get():
        identity[OPERATION_HEADER] = operation
    if is_withheld():
        identity[WITHHOLD_HEADER] = "output"
    return identity | ({"Authorization": f"Bearer {admin_token}"} if admin_token else {})


class CallerMiddleware:
    """ASGI middleware that makes the request's `From` header available through `current_caller`."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Store the caller's name in a context variable, then call the wrapped application."""
        header = dict(scope["headers"]).get(HEADER.lower().encode(), b"").decode("latin-1")
        _caller.set(one_line(unquote(header))[:MAX_NAME_LENGTH])
        REQUESTER.set(dict(scope["headers"]).get(OPERATION_HEADER.lower().encode(), b"").decode("latin-1"))
        await self._app(scope, receive, send)
