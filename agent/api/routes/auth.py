"""Authorization of administrator requests from the web console, by tokens that the console cannot sign.

Invariants:
- A compromised console cannot destroy data or change the configuration, unless an administrator is signed in
  to it.
- Password checks are serialized and delayed after a failure, so that passwords cannot be brute-forced.
- Password hashing runs in a worker thread, so that it does not delay heartbeats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import ConsoleUser
from agent.api.routes.openapi import Endpoint, Operation, TimeoutWrapper, console_post
from agent.api.transport import passwords, tokens
from agent.api.transport.responses import HttpError, decode, read_body, to_json
from agent.api.views.facade import Facade

# Delay after a wrong password. It rarely affects users, because the console checks the password first.
FAILURE_DELAY_S = 1.0


class RightWanted(msgspec.Struct, forbid_unknown_fields=True):
    """The request body with the credentials of an administrator who requests an admin token."""

    user: str
    password: str


class RightGiven(msgspec.Struct):
    """The response with an admin token, which the console sends as `Authorization: Bearer …`."""

    right: str


class AdminAuth:
    """Issues admin tokens to web console administrators, and verifies them on restricted endpoints."""

    def __init__(self, reports: Facade) -> None:
        self._reports, self._password_lock = reports, asyncio.Lock()

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operation that issues admin tokens."""
        return (
            console_post(
                "/v1/console/right",
                with_timeout(self.issue_admin_token),
                "Exchange an administrator's credentials for an admin token",
                answer=RightGiven,
                body=RightWanted,
            ),
        )

    async def issue_admin_token(self, request: Request) -> Response:
        """Verify an administrator's user name and password, and respond with an admin token."""
        credentials = decode(await read_body(request), RightWanted, 'send {"user": "…", "password": "…"}')
        async with self._password_lock:
            admin = next((user for user in self._administrators() if user.name == credentials.user), None)
            stored_hash = admin.password if admin is not None else passwords.DUMMY_HASH
            if (
                not await asyncio.to_thread(passwords.verify_password, credentials.password, stored_hash)
                or admin is None
            ):
                await asyncio.sleep(FAILURE_DELAY_S)
                raise HttpError(
                    403, "the user name or password is wrong, or the user is not an administrator"
                )
        token = tokens.issue_token("right", credentials.user, "administrator", by_password=True)
        return to_json(RightGiven(right=tokens.encode_token(token, self._secrets()[0])))

    def guard(self, endpoint: Endpoint, subcommands: Collection[str] | None = None) -> Endpoint:
        """Wrap an endpoint so that it requires a valid admin token.

        If `subcommands` is given, only requests for those subcommands require the token.
        """

        async def guarded(request: Request) -> Response:
            if subcommands is None or request.path_params["verb"] in subcommands:
                self._require_admin_token(request)
            return await endpoint(request)

        return guarded

    def _require_admin_token(self, request: Request) -> None:
        scheme, _, text = request.headers.get("authorization", "").partition(" ")
        token = tokens.verify_token(text, self._secrets()) if scheme == "Bearer" else None
        if token is None or token.kind != "right":
            raise HttpError(403, "this operation requires a valid admin token", "sign in as an administrator")
        if token.by_password and all(admin.name != token.user for admin in self._administrators()):
            raise HttpError(403, f"{token.user} is no longer an administrator", "sign in again")

    def _administrators(self) -> list[ConsoleUser]:
        web = self._reports.console().web
        return [user for user in web.users if user.role == "administrator"] if web is not None else []

    def _secrets(self) -> list[bytes]:
        return [bytes.fromhex(secret) for secret in self._reports.console().rights]
