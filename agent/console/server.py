"""The console's web server: its pages, and what they may ask of the agent.

Keeps: nothing of the cluster is told, and nothing is passed on, without a token; a guest changes nothing.
A token travels in the Authorization header alone, so no other site can use a browser that is signed in.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import FileResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from agent import i18n
from agent.api.reports import ConsoleReport, ConsoleUser, PlanWanted
from agent.api.transport import tokens
from agent.api.transport.listener import Certificate, run
from agent.api.transport.responses import (
    LARGEST_BODY_BYTES,
    LARGEST_TEXT_BYTES,
    HttpError,
    decode,
    on_http,
    on_refused,
    read_body,
    to_answer,
    to_json,
)
from agent.api.transport.tokens import Token
from agent.console.drills import DrillRunner
from agent.console.live import Live
from agent.console.login import Credentials, LoginLimiter
from agent.console.ports import HOST, port_of
from agent.console.upstream import Upstream

SETTINGS_EVERY_S = 30.0  # keys are rotated
STATIC = Path(__file__).with_name("static")
_NEW_LINK = "kage console prints a new one"

_log = logging.getLogger(__name__)


class SignedIn(msgspec.Struct):
    """The answer to a sign-in."""

    token: str
    user: str
    role: str
    until: float
    node: str
    consoles: dict[str, str]  # by node, where its console is


def address_of(settings: ConsoleReport, node: str) -> str:
    """What browsers write for a node's console, to the letter: their Origin is compared with it."""
    if settings.web is None:
        return f"http://{HOST}:{port_of(settings.nodes, node)}"
    host = f"{node}.{settings.web.domain}" if settings.web.domain else node
    return f"https://{host.lower()}:{settings.web.port}".removesuffix(":443")


class _Right(msgspec.Struct):
    """The agent's answer to an administrator's password."""

    right: str


class _PoolOrder(msgspec.Struct):
    """As much of it as says who may give it."""

    do: str = ""
    node: str | None = None


class Console:
    """One node's."""

    def __init__(self, agent: Upstream, settings: ConsoleReport) -> None:
        self._agent, self._settings, self._live = agent, settings, Live(agent)
        self._doorkeeper, self._drilling = LoginLimiter(), DrillRunner(agent.path)
        self._began = process_began()
        self._used: dict[str, float] = {}  # one-time tokens, until they are over anyway

    async def run(self) -> None:
        """Follow the agent until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._live.run(), name="live")
            group.create_task(self._keep_settings(), name="settings")

    def end(self) -> None:
        """Let browsers go: the console ends."""
        self._live.end()

    async def _keep_settings(self) -> None:
        while True:
            await asyncio.sleep(SETTINGS_EVERY_S)
            self._settings = await settings_of(self._agent) or self._settings

    def application(self) -> Starlette:
        """Its routes."""
        addresses = list(self._addresses().values())
        ask = self._passed("guest")
        change = self._passed("operator")
        stop = self._passed("administrator")
        lose = self._passed("administrator", by_right=True)
        return Starlette(
            routes=[
                Route("/v1/session", self.sign_in, methods=["POST"]),
                Route("/v1/stream", self.stream),
                Route("/v1/history/events", ask),
                Route("/v1/history/timelines", ask),
                Route("/v1/mirrors", ask),
                Route("/v1/ready", ask),
                Route("/v1/pools", ask),
                Route("/v1/pools/drain", change, methods=["POST"]),
                Route("/v1/instances", ask),
                Route("/v1/instances/{name}", self.order_pool, methods=["POST"]),
                Route("/v1/tasks", ask),
                Route("/v1/tasks/{number}", change, methods=["POST"]),
                Route("/v1/rules/{name}", change, methods=["POST"]),
                Route("/v1/plan", change, methods=["POST"]),
                Route("/v1/drills", ask),
                Route("/v1/drills", self.drill, methods=["POST"]),
                Route("/v1/config", lose),
                Route("/v1/config/plan", lose, methods=["POST"]),
                Route("/v1/config/apply", lose, methods=["POST"]),
                Route("/v1/mirrors/{tag}/force", lose, methods=["POST"]),
                Route("/v1/mirrors/{tag}/wipe", lose, methods=["POST"]),
                Route("/v1/mirrors/{tag}/pause", change, methods=["POST"]),
                Route("/v1/mirrors/{tag}/resume", change, methods=["POST"]),
                Route("/v1/hierarchies/{name:path}/in-service", change, methods=["POST"]),
                Route("/v1/hierarchies/{name:path}/out-of-service", stop, methods=["POST"]),
                Route("/v1/hierarchies/{name:path}/confirm", change, methods=["POST"]),
                Route("/v1/resources/{tag:path}/recover", change, methods=["POST"]),
                Route("/words/{language}.json", _words),
                Mount("/", StaticFiles(directory=STATIC, html=True)),
            ],
            middleware=[
                Middleware(_Headers, consoles=addresses),
                Middleware(
                    CORSMiddleware,
                    allow_origins=addresses,
                    allow_methods=["GET", "POST"],
                    allow_headers=["Authorization", "Content-Type"],
                ),
            ],
            exception_handlers={HttpError: on_refused, 404: on_http, 405: on_http},
        )

    async def sign_in(self, request: Request) -> Response:
        """A one-time token, or a name and a password, become a token for some hours."""
        if self._users() and "authorization" not in request.headers:
            given = decode(await read_body(request), Credentials, 'send {"user": "…", "password": "…"}')
            address = request.client.host if request.client is not None else ""
            user = await self._doorkeeper.admit(given, self._users(), address)
            right = await self._right_of(given) if user.role == "administrator" else ""
            return self._begin(tokens.make("session", user.name, user.role, by_password=True, right=right))
        link = self._admitted(request, "link")
        if link.node != self._settings.node:
            raise HttpError(401, f"this address is for {link.node}'s console", _NEW_LINK)
        if link.id in self._used or link.made < self._began:  # before that, nobody knows
            raise HttpError(401, "this address was used already, or the console was restarted", _NEW_LINK)
        now = time.time()
        self._used = {id_: until for id_, until in self._used.items() if until > now} | {link.id: link.until}
        return self._begin(tokens.make("session", link.user, link.role, right=link.right))

    async def _right_of(self, given: Credentials) -> str:
        """What the agents want of an administrator; without it he can do what an operator can, and stop."""
        try:
            answer = await self._agent.ask("POST", "/v1/console/right", msgspec.json.encode(given))
        except (OSError, TimeoutError):
            return ""
        return msgspec.json.decode(answer.body, type=_Right).right if answer.status == 200 else ""

    def _begin(self, session: Token) -> Response:
        _log.info("%s signed in as %s", session.user, session.role)
        return to_json(
            SignedIn(
                token=tokens.write(session, self._secrets()[0]),
                user=session.user,
                role=session.role,
                until=session.until,
                node=self._settings.node,
                consoles=self._addresses(),
            )
        )

    async def stream(self, request: Request) -> Response:
        """What happens, as the agent tells it."""
        told = self._live.told(self._admitted(request, "session").until)
        return StreamingResponse(told, media_type="text/event-stream", headers={"Cache-Control": "no-store"})

    async def drill(self, request: Request) -> Response:
        """A machine is reset, as an administrator wants; the answer comes when all is over."""
        token = self._admitted(request, "session", "administrator")
        wanted = decode(await read_body(request), PlanWanted, 'send {"event": "node-lost", "name": "NODE"}')
        if wanted.event != "node-lost":
            raise HttpError(400, f"the console has no drill {wanted.event}", "kage drill, on a node")
        _log.info("%s: drill %s %s", token.user, wanted.event, wanted.name)
        return to_answer(await self._drilling.make(wanted, token.right, token.user))

    def _passed(
        self, role: tokens.Role, *, by_right: bool = False
    ) -> Callable[[Request], Awaitable[Response]]:
        """An endpoint that hands a request on to the agent, for people of that role and above.

        `by_right`: with what proves to the agent that an administrator wants it.
        """

        async def passed(request: Request) -> Response:
            token = self._admitted(request, "session", role)
            body = await read_body(request, LARGEST_TEXT_BYTES if by_right else LARGEST_BODY_BYTES)
            return await self._pass_on(request, body, token, token.right if by_right else "")

        return passed

    async def order_pool(self, request: Request) -> Response:
        """An operator changes instances; only an administrator stops all of them, as he does a hierarchy."""
        token = self._admitted(request, "session", "operator")
        body = await read_body(request)
        wanted = decode(body, _PoolOrder, 'send {"do": "start"}')
        if wanted.do == "stop" and wanted.node is None:
            token = self._admitted(request, "session", "administrator")
        return await self._pass_on(request, body, token)

    async def _pass_on(self, request: Request, body: bytes, token: Token, right: str = "") -> Response:
        target = request.scope["raw_path"].decode("ascii")
        if request.method == "POST":
            _log.info("%s: %s %s", token.user, target, body[:LARGEST_BODY_BYTES].decode(errors="replace"))
        if query := request.scope["query_string"].decode("ascii"):
            target = f"{target}?{query}"
        try:
            answer = await self._agent.ask(request.method, target, body, right=right, user=token.user)
        except (OSError, TimeoutError) as error:
            raise HttpError(502, "this node's agent doesn't answer", "ask another node") from error
        return Response(answer.body, answer.status, media_type="application/json")

    def _admitted(self, request: Request, kind: tokens.Kind, role: tokens.Role = "guest") -> Token:
        scheme, _, text = request.headers.get("authorization", "").partition(" ")
        token = tokens.read(text, self._secrets()) if scheme == "Bearer" else None
        if token is None or token.kind != kind:
            raise HttpError(401, "sign in first", "kage console, on a node, prints an address")
        if token.by_password and not any(
            (each.name, each.role) == (token.user, token.role) for each in self._users()
        ):
            raise HttpError(401, "this user is no longer in the configuration", "sign in again")
        if tokens.ROLES.index(token.role) < tokens.ROLES.index(role):
            raise HttpError(403, f"the role {token.role} isn't enough", f"sign in as {role}")
        return token

    def _users(self) -> Sequence[ConsoleUser]:
        return self._settings.web.users if self._settings.web is not None else ()

    def _secrets(self) -> Sequence[bytes]:
        return [bytes.fromhex(secret) for secret in self._settings.secrets]

    def _addresses(self) -> dict[str, str]:
        return {node: address_of(self._settings, node) for node in self._settings.nodes}


class _Headers:
    """What browsers may do: run and show only what comes from here, and ask only consoles."""

    def __init__(self, app: ASGIApp, consoles: Sequence[str]) -> None:
        self._app = app
        self._headers = {
            "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
            f"img-src 'self' data:; connect-src 'self' {' '.join(consoles)}; "
            "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            "X-Content-Type-Options": "nosniff",
            "Referrer-Policy": "no-referrer",
            "Cache-Control": "no-cache",
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in self._headers.items():
                    headers.setdefault(name, value)
            await send(message)

        await self._app(scope, receive, send_with_headers)


def process_began() -> float:
    """When this process started, in seconds since the epoch; it takes a second or more until it listens."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


async def _words(request: Request) -> Response:
    language = request.path_params["language"]
    if language not in i18n.LANGUAGES:
        raise HttpError(404, "there is no such language")
    return FileResponse(i18n.file(language), media_type="application/json")


async def settings_of(agent: Upstream) -> ConsoleReport | None:
    """What the agent has the console know; None while it doesn't answer."""
    try:
        answer = await agent.ask("GET", "/v1/console")
        return msgspec.json.decode(answer.body, type=ConsoleReport) if answer.status == 200 else None
    except (OSError, TimeoutError, msgspec.DecodeError):
        return None


async def _first_settings(agent: Upstream) -> ConsoleReport:
    while True:
        if (settings := await settings_of(agent)) is not None:
            return settings
        await asyncio.sleep(1)


async def serve(socket_path: Path) -> None:
    """Serve until cancelled; the agent is waited for, since it knows who may come in."""
    agent = Upstream(socket_path)
    settings = await _first_settings(agent)
    console, certificate = Console(agent, settings), _certificate(settings)
    with _listening(settings) as listener:
        _log.info("the console of %s is at %s", settings.node, address_of(settings, settings.node))
        async with asyncio.TaskGroup() as group:
            group.create_task(console.run(), name="console")
            await run(console.application(), listener, console.end, certificate=certificate)


def _listening(settings: ConsoleReport) -> socket.socket:
    """On this machine alone, or wherever it can be reached by those who have a password."""
    if settings.web is None:
        return socket.create_server((HOST, port_of(settings.nodes, settings.node)))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", settings.web.port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", settings.web.port))


def _certificate(settings: ConsoleReport) -> Certificate | None:
    """Raises SystemExit where it can't be used."""
    if settings.web is None:
        return None
    files = Certificate(settings.web.certificate, settings.web.certificate_key)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*files)
    except OSError as error:
        why = f"[console]: {files.chain} and {files.key} can't be used: {error.strerror or error}"
        raise SystemExit(f"{why}; the group kagemusha-console must be able to read them") from error
    return files
