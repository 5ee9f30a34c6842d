"""The WSGI application of the fake AWS server: it journals each call, injects faults and forwards the call to
moto.

Invariants:
- moto handles one call at a time, under a lock, so a conditional write is atomic.
- No injected delay elapses under the lock, so concurrent calls wait concurrently.
- Every call is in the journal before it is applied.
- A call that arrived before a reset is never applied after the reset.
"""

from __future__ import annotations

import io
import json
import pickle
import re
import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import asdict
from typing import Any
from urllib.parse import parse_qs

from moto.core.models import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.test import Client

from tests.aws_server.cbor import FromCbor
from tests.aws_server.faults import Faults, Plan, Rule
from tests.aws_server.fidelity import install
from tests.aws_server.habits import SCENE, Habits, Late, page, refusal
from tests.aws_server.http import Environ, StartResponse, read_body, reply, reply_json
from tests.aws_server.iam import enforce
from tests.aws_server.past import Past

HANG_LIMIT_S = 300.0  # A hanging call ends after this time, at the next reset, or when the server stops.
JSON_SERVICES = frozenset({"dynamodb", "logs", "secretsmanager", "ssm"})
SIGNED_BY = re.compile(r"Credential=([^/]+)/\d+/[^/]+/([^/]+)/")
Answer = tuple[str, list[tuple[str, str]], bytes]  # status, headers, body
Request = tuple[str, str, bytes]  # operation, query, body
# Maps the body of a control request to a response that can be encoded as JSON.
Control = Callable[[bytes], Any]


class AwsApp:
    """A WSGI wrapper around moto that serializes calls, injects faults and records every call in a
    journal.
    """

    def __init__(self, controls: dict[str, Control]) -> None:
        install()
        self.faults = Faults()
        self.stopping = threading.Event()
        self._release = threading.Event()  # Set to let the calls held by a "late" fault proceed.
        self._over = threading.Event()  # Set to end the calls held by a "hang" fault.
        self._moto = FromCbor(DomainDispatcherApplication(create_backend_app))
        self._one_at_a_time = threading.Lock()
        self._resets = 0
        self._late = Late()
        self._marked: Past | None = None  # The snapshot from which calls with a "stale" fault are served.
        self._paged = set[Request]()  # The page requests that have already been throttled once.
        # A hook that is called with the operation name after moto has handled a call, in the call's thread.
        self.applied: Callable[[str], None] = lambda _operation: None
        self._controls = controls | {
            "/_test/faults": self._faults,
            "/_test/journal": lambda _body: [asdict(call) for call in self.faults.journal()],
            "/_test/reset": self._reset,
            "/_test/iam": lambda body: enforce(on=bool(json.loads(body)["enforced"])),
            "/_test/release-late": lambda _body: self.release_late(),
            "/_test/mark": lambda _body: self._mark(),
            "/_test/habits": self._habits,
            "/_test/catch-up": lambda _body: self._late.forget(),
        }

    def __call__(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Handle one AWS API request, or one control request under `/_test/`."""
        body = read_body(environ)
        if environ["PATH_INFO"].startswith("/_test/"):
            return self._control(environ["PATH_INFO"], body, start)
        environ |= {"wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}
        environ.pop("HTTP_TRANSFER_ENCODING", None)  # `read_body` has already joined the chunks.
        # Capture these before the call appears in the journal, because a test may react to the entry at once.
        resets, release, hang_ended = self._resets, self._release, self._over
        key, service, operation = identify(environ, body)
        plan = self.faults.plan(operation, key, body.decode("latin1"))
        self.stopping.wait(plan.delay_before_s)
        match plan.fault:
            case "error":
                error_response = error_reply(plan, service)
                self.stopping.wait(plan.delay_after_s)
                return reply(start, plan.status, *error_response)
            case "hang":
                if not self.stopping.is_set():
                    hang_ended.wait(HANG_LIMIT_S)
                hang_up(environ)
            case "drop-before":
                hang_up(environ)
            case "late" if not self.stopping.is_set():
                release.wait(HANG_LIMIT_S)
        request = (operation, environ.get("QUERY_STRING", ""), body)
        parameters = parse_qs(body.decode("latin1")) if service == "ec2" else {}
        if code := self._refusal(request, parameters, key):
            return reply(start, 503, *error_reply(Plan(code=code), service))
        snapshot = self._marked if plan.fault == "stale" else None
        status, headers, content = self._apply(environ, request, resets, key, snapshot)
        content = page(self._late.habits, parameters, content) if key != SCENE else content
        headers = [(name, value) for name, value in headers if name.lower() != "content-length"]
        headers.append(("Content-Length", str(len(content))))
        self.applied(operation)
        if plan.fault == "drop-after":
            hang_up(environ)
        self.stopping.wait(plan.delay_after_s)
        start(status, headers)
        return [content]

    def release_late(self) -> None:
        """Release the calls that are held by a "late" fault, so that they are applied now."""
        released, self._release = self._release, threading.Event()
        released.set()

    def end_hanging(self) -> None:
        """Close the connections of the calls that are held by a "hang" fault."""
        over, self._over = self._over, threading.Event()
        over.set()

    def kept_ec2(self, region: str) -> bytes:
        """Return moto's pickled EC2 state for `region`, which `restore_ec2` can restore."""
        with self._one_at_a_time:
            return pickle.dumps(ec2_backends[DEFAULT_ACCOUNT_ID][region])

    def lay_ec2(self, region: str, kept: bytes) -> None:
        """Replace moto's EC2 state for `region` with the result of `dump_ec2`. This takes about a
        millisecond.
        """
        with self._one_at_a_time:
            ec2_backends[DEFAULT_ACCOUNT_ID][region] = pickle.loads(kept)

    def _mark(self) -> None:
        with self._one_at_a_time:
            self._marked = Past()

    def _habits(self, body: bytes) -> object:
        if body:
            self._late.habits = Habits(**json.loads(body))
        return asdict(self._late.habits)

    def _refusal(self, request: Request, asked: dict[str, list[str]], key: str) -> str | None:
        """Return the error code with which the configured API behavior rejects this EC2 list request, or
        None.
        """
        habits = self._late.habits
        if habits.throttles_pages and "NextToken" in asked and request not in self._paged:
            self._paged.add(request)
            return "RequestLimitExceeded"
        return refusal(habits, request[0], asked, key)

    def _apply(self, environ: Environ, request: Request, resets: int, key: str, past: Past | None) -> Answer:
        """Forward the request to moto under the lock and return the response, serving it from a snapshot if
        one applies.

        Drop the connection instead if the server has been reset since the request arrived.
        """
        heads: list[tuple[str, list[tuple[str, str]]]] = []

        def start(status: str, headers: list[tuple[str, str]], _error: object = None) -> None:
            heads.append((status, headers))

        with self._one_at_a_time:
            if resets != self._resets:
                hang_up(environ)
            past = self._late.past(request[0], key, request) or past
            with past.shown() if past else nullcontext():
                content = b"".join(self._moto(environ, start))
        return *heads[0], content

    def _control(self, path: str, body: bytes, start: StartResponse) -> Iterable[bytes]:
        control = self._controls.get(path)
        if control is None:
            return reply_json(start, {"error": f"no such control: {path}"}, 404)
        try:
            return reply_json(start, control(body))
        except (LookupError, TypeError, ValueError) as error:
            return reply_json(start, {"error": str(error)}, 400)

    def _faults(self, body: bytes) -> object:
        if body:
            self.faults.set([Rule(**fields) for fields in json.loads(body)])
        return [asdict(rule) for rule in self.faults.rules()]

    def _reset(self, _body: bytes) -> object:
        self.faults.forget()
        enforce(on=False)
        with self._one_at_a_time:
            self._resets += 1
            self._late.forget()
            self._late.habits = Habits()
            self._marked = None
            self._paged.clear()
            Client(self._moto).post("/moto-api/reset").close()
        self.end_hanging()
        self.release_late()  # The released calls see that a reset has happened and drop their connections.
        return {}


def identify(environ: Environ, body: bytes) -> tuple[str, str, str]:
    """Return the access key ID, the service and the operation (such as "ec2:ReplaceRoute") of a request."""
    signed = SIGNED_BY.search(environ.get("HTTP_AUTHORIZATION", ""))
    key, service = signed.groups() if signed else ("", "")
    if target := environ.get("HTTP_X_AMZ_TARGET"):
        action = target.rpartition(".")[2]
    else:
        named = parse_qs(body.decode("latin1")).get("Action")
        action = named[0] if named else f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}"
    return key, service, f"{service}:{action}"


def error_reply(plan: Plan, service: str) -> tuple[bytes, str]:
    """Return the body and content type of an error response with the plan's error code, in the format of
    `service`.
    """
    if service in JSON_SERVICES:
        body = json.dumps({"__type": plan.code, "message": "injected"})
        return body.encode(), "application/x-amz-json-1.0"
    error = f"<Error><Code>{plan.code}</Code><Message>injected</Message></Error>"
    envelopes = {"s3": "{}", "ec2": "<Response><Errors>{}</Errors></Response>"}
    return envelopes.get(service, "<ErrorResponse>{}</ErrorResponse>").format(error).encode(), "text/xml"


def hang_up(environ: Environ) -> None:
    """Close the connection without a response and raise `ConnectionAbortedError`."""
    environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
    raise ConnectionAbortedError("a fault rule drops this call")
