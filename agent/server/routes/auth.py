"""Sign-out from the web console, and authorization of its administrators by tokens that it cannot sign.

Invariants:
- A compromised console cannot destroy data or change the configuration, unless an administrator is signed in
  to it.
- Password checks are serialized and delayed after a failure, so that passwords cannot be brute-forced.
- Password hashing runs in a worker thread, so that it does not delay heartbeats.
"""

import asyncio
from collections.abc import Collection

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import AnswerReport, ConsoleUser
from agent.api.transport import passwords, tokens
from agent.api.transport.responses import HttpError, decode, read_body, to_json
from agent.core.text.phrases import message
from agent.server.backend.sign_outs import MAX_REVOKED_PER_USER, SignOuts, TooManySignOutsError
from agent.server.openapi import Endpoint, Operation, TimeoutWrapper, console_post
from agent.server.views.facade import Facade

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

    def __init__(self, reports: Facade, sign_outs: SignOuts) -> None:
        self._reports, self._sign_outs, self._password_lock = reports, sign_outs, asyncio.Lock()

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations that issue and revoke tokens."""
        return (
            console_post(
                "/v1/console/right",
                with_timeout(self.issue_admin_token),
                "Exchange an administrator's credentials for an admin token",
                answer=RightGiven,
                body=RightWanted,
            ),
            console_post(
                "/v1/console/sign-out",
                with_timeout(self.sign_out),
                "Revoke the console session in the Authorization header on all nodes",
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
        token = tokens.issue_for_user("right", admin)
        key = bytes.fromhex(self._reports.console().rights[0])
        return to_json(RightGiven(right=tokens.encode_token(token, key)))

    async def sign_out(self, request: Request) -> Response:
        """Revoke the session whose token the request carries, together with its admin token."""
        settings = self._reports.console()
        session = tokens.bearer_token(request.headers.get("authorization", ""), "session", settings.secrets)
        if session is None:
            raise HttpError(403, "this operation requires a valid session token", "sign out in the console")
        admin_token = tokens.bearer_token(f"Bearer {session.right}", "right", settings.rights)
        try:
            missed = await self._sign_outs.revoke(
                session.user, {token.id: token.until for token in (session, admin_token) if token is not None}
            )
        except TooManySignOutsError:
            raise HttpError(
                409,
                f"cannot revoke the session: {MAX_REVOKED_PER_USER} unexpired tokens of {session.user} have "
                "already been revoked",
                "change the user's password or, to end all sessions, rotate the cluster key",
            ) from None
        pending = f"; not yet confirmed by {', '.join(missed)}" if missed else ""
        return to_json(AnswerReport(accepted=True, text=f"signed out{pending}"))

    def guard(self, endpoint: Endpoint, subcommands: Collection[str] | None = None) -> Endpoint:
        """Wrap an endpoint so that it requires a valid admin token.

        If `subcommands` is given, only requests for those subcommands require the token.
        """

        async def guarded(request: Request) -> Response:
            if subcommands is None or request.path_params["verb"] in subcommands:
                await self._require_admin_token(request)
            return await endpoint(request)

        return guarded

    async def _require_admin_token(self, request: Request) -> None:
        signed_out, keys = await self._sign_outs.revoked(), self._reports.console().rights
        token = tokens.bearer_token(request.headers.get("authorization", ""), "right", keys)
        if token is None:
            raise HttpError(403, "this operation requires a valid admin token", "sign in as an administrator")
        if reason := tokens.revocation_reason(token, self._administrators(), signed_out):
            raise HttpError(403, reason, message("session-hint"))

    def _administrators(self) -> list[ConsoleUser]:
        web = self._reports.console().web
        return [user for user in web.users if user.role == "administrator"] if web is not None else []
