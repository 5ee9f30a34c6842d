"""Who asks something of the agent: `kage` and the console say it in the header From, and events repeat it.

It gives no right: `agent.api.routes.auth` looks at those.
"""

from __future__ import annotations

import os
from contextvars import ContextVar
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from agent.system.text import one_line

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

HEADER = "From"  # RFC 9110, section 10.1.2; here a name, percent-encoded
LONGEST = 64

_asker: ContextVar[str] = ContextVar("asker", default="")


def asker() -> str:
    """Who sent the request that is being answered; "" if that wasn't said."""
    return _asker.get()


def user_here() -> str:
    """Who runs this program."""
    return os.environ.get("SUDO_USER") or "root"  # nobody else reaches the agent


def headers() -> dict[str, str]:
    """What says it, with the right that the console gives to a `kage` of its own."""
    said, right = {HEADER: quote(user_here()[:LONGEST], safe="")}, os.environ.get("KAGE_RIGHT")
    return said | ({"Authorization": f"Bearer {right}"} if right else {})


class KnowsAsker:
    """Has `asker` know it while a request is answered."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """As ASGI has it."""
        said = dict(scope["headers"]).get(HEADER.lower().encode(), b"").decode("latin-1")
        _asker.set(one_line(unquote(said))[:LONGEST])
        await self._app(scope, receive, send)
