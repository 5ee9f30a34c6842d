"""What an administrator does through the console: allowed by a token that the console itself can't make.

Keeps: a console that somebody has taken over loses no data and changes no configuration, unless an
administrator is signed in there; nobody finds a password here by trying, nor keeps the heartbeats waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import ConsoleUser
from agent.api.routes.openapi import Endpoint, Operation, Within, console_post
from agent.api.transport import passwords, tokens
from agent.api.transport.responses import HttpError, decode, read_body, to_json
from agent.api.views.facade import Facade

AFTER_FAILURE_S = 1.0  # until the next try; the console has looked at the password before


class RightWanted(msgspec.Struct, forbid_unknown_fields=True):
    """Who asks for it."""

    user: str
    password: str


class RightGiven(msgspec.Struct):
    """What the console adds to an administrator's requests, as `Authorization: Bearer …`."""

    right: str


class Rights:
    """Of one agent."""

    def __init__(self, reports: Facade) -> None:
        self._reports, self._turn = reports, asyncio.Lock()

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_post(
                "/v1/console/right",
                within(self.give),
                "get an administrator's right",
                answer=RightGiven,
                body=RightWanted,
            ),
        )

    async def give(self, request: Request) -> Response:
        """For an administrator's password."""
        wanted = decode(await read_body(request), RightWanted, 'send {"user": "…", "password": "…"}')
        async with self._turn:
            known = next((each for each in self._administrators() if each.name == wanted.user), None)
            told = known.password if known is not None else passwords.NOBODYS
            if not await asyncio.to_thread(passwords.fits, wanted.password, told) or known is None:
                await asyncio.sleep(AFTER_FAILURE_S)
                raise HttpError(403, "no administrator has this name and password")
        right = tokens.make("right", wanted.user, "administrator", by_password=True)
        return to_json(RightGiven(right=tokens.write(right, self._secrets()[0])))

    def guard(self, endpoint: Endpoint, verbs: Collection[str] | None = None) -> Endpoint:
        """The same for administrators alone; with `verbs` only where one of these is asked for."""

        async def guarded(request: Request) -> Response:
            if verbs is None or request.path_params["verb"] in verbs:
                self._require(request)
            return await endpoint(request)

        return guarded

    def _require(self, request: Request) -> None:
        scheme, _, text = request.headers.get("authorization", "").partition(" ")
        right = tokens.read(text, self._secrets()) if scheme == "Bearer" else None
        if right is None or right.kind != "right":
            raise HttpError(403, "this needs an administrator's right", "sign in as administrator")
        if right.by_password and all(each.name != right.user for each in self._administrators()):
            raise HttpError(403, f"{right.user} is no longer an administrator", "sign in again")

    def _administrators(self) -> list[ConsoleUser]:
        web = self._reports.console().web
        return [each for each in web.users if each.role == "administrator"] if web is not None else []

    def _secrets(self) -> list[bytes]:
        return [bytes.fromhex(each) for each in self._reports.console().rights]
