"""The WSGI application of the fake AWS server: it journals each call, injects faults and forwards the call to
moto.

Invariants:
- moto handles one call at a time, under a lock, so a conditional write is atomic.
- No injected delay elapses under the lock, so concurrent calls wait concurrently.
- Every call is in the journal before it is applied.
- A call that arrived before a reset is never applied after the reset.
"""

import json
import pickle
import socket
import threading
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import asdict
from urllib.parse import parse_qs

from moto.core.models import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from werkzeug.test import Client

from agent.mock.aws.server.api import Api, Response, buffer_body, identify
from agent.mock.aws.server.http import Control, Environ, StartResponse, control_app, reply
from tests.aws_server.api_behavior import SETUP_KEY, ApiBehavior, StaleReads, list_rejection_code, paginate
from tests.aws_server.cbor import CborMiddleware
from tests.aws_server.faults import FaultPlan, Faults, Rule
from tests.aws_server.iam import enforce
from tests.aws_server.moto_patches import install
from tests.aws_server.state_snapshot import StateSnapshot

MAX_HANG_S = 300.0  # A hanging call ends after this time, at the next reset, or when the server stops.
JSON_SERVICES = frozenset({"dynamodb", "logs", "secretsmanager", "ssm"})
Request = tuple[str, str, bytes]  # operation, query, body


class AwsApp(Api):
    """A WSGI wrapper around moto that serializes calls, injects faults and records every call in a
    journal.
    """

    def __init__(self, controls: dict[str, Control]) -> None:
        install()
        super().__init__()
        self.faults = Faults()
        self.stopping = threading.Event()
        self._release = threading.Event()  # Set to let the calls held by a "late" fault proceed.
        self._hang_ended = threading.Event()  # Set to end the calls held by a "hang" fault.
        self.moto = CborMiddleware(self.moto)
        self._resets = 0
        self._stale_reads = StaleReads()
        self._stale_snapshot: StateSnapshot | None = (
            None  # The snapshot from which calls with a "stale" fault are served.
        )
        self._throttled_pages = set[Request]()  # The page requests that have already been throttled once.
        self._controls = controls | {
            "/_test/faults": self._faults,
            "/_test/journal": lambda _body: [asdict(call) for call in self.faults.journal()],
            "/_test/reset": self._reset,
            "/_test/iam": lambda body: enforce(on=bool(json.loads(body)["enforced"])),
            "/_test/release-late": lambda _body: self.release_late(),
            "/_test/mark": lambda _body: self._mark(),
            "/_test/habits": self._behavior,
            "/_test/catch-up": lambda _body: self._stale_reads.clear(),
        }

    def __call__(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Handle one AWS API request, or one control request under `/_test/`."""
        if environ["PATH_INFO"].startswith("/_test/"):
            return control_app(self._controls)(environ, start)
        body = buffer_body(environ)
        # Capture these before the call appears in the journal, because a test may react to the entry at once.
        resets, release, hang_ended = self._resets, self._release, self._hang_ended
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
                    hang_ended.wait(MAX_HANG_S)
                drop_connection(environ)
            case "drop-before":
                drop_connection(environ)
            case "late" if not self.stopping.is_set():
                release.wait(MAX_HANG_S)
        request = (operation, environ.get("QUERY_STRING", ""), body)
        parameters = parse_qs(body.decode("latin1")) if service == "ec2" else {}
        if code := self._rejection_code(request, parameters, key):
            return reply(start, 503, *error_reply(FaultPlan(code=code), service))
        snapshot = self._stale_snapshot if plan.fault == "stale" else None
        status, headers, content = self._apply(environ, request, resets, key, snapshot)
        content = paginate(self._stale_reads.behavior, parameters, content) if key != SETUP_KEY else content
        headers = [(name, value) for name, value in headers if name.lower() != "content-length"]
        headers.append(("Content-Length", str(len(content))))
        self.applied(operation)
        if plan.fault == "drop-after":
            drop_connection(environ)
        self.stopping.wait(plan.delay_after_s)
        start(status, headers)
        return [content]

    def release_late(self) -> None:
        """Release the calls that are held by a "late" fault, so that they are applied now."""
        released, self._release = self._release, threading.Event()
        released.set()

    def end_hanging(self) -> None:
        """Close the connections of the calls that are held by a "hang" fault."""
        over, self._hang_ended = self._hang_ended, threading.Event()
        over.set()

    def dump_ec2(self, region: str) -> bytes:
        """Return moto's pickled EC2 state for `region`, which `restore_ec2` can restore."""
        with self.lock:
            return pickle.dumps(ec2_backends[DEFAULT_ACCOUNT_ID][region])

    def restore_ec2(self, region: str, state: bytes) -> None:
        """Replace moto's EC2 state for `region` with the result of `dump_ec2`. This takes about a
        millisecond.
        """
        with self.lock:
            ec2_backends[DEFAULT_ACCOUNT_ID][region] = pickle.loads(state)

    def _mark(self) -> None:
        with self.lock:
            self._stale_snapshot = StateSnapshot()

    def _behavior(self, body: bytes) -> object:
        if body:
            self._stale_reads.behavior = ApiBehavior(**json.loads(body))
        return asdict(self._stale_reads.behavior)

    def _rejection_code(self, request: Request, parameters: dict[str, list[str]], key: str) -> str | None:
        """Return the error code with which the configured API behavior rejects this EC2 list request, or
        None.
        """
        habits = self._stale_reads.behavior
        if habits.throttles_pages and "NextToken" in parameters and request not in self._throttled_pages:
            self._throttled_pages.add(request)
            return "RequestLimitExceeded"
        return list_rejection_code(habits, request[0], parameters, key)

    def _apply(
        self, environ: Environ, request: Request, resets: int, key: str, snapshot: StateSnapshot | None
    ) -> Response:
        """Forward the request to moto under the lock and return the response, serving it from a snapshot if
        one applies.

        Drop the connection instead if the server has been reset since the request arrived.
        """
        with self.lock:
            if resets != self._resets:
                drop_connection(environ)
            snapshot = self._stale_reads.snapshot_for(request[0], key, request) or snapshot
            with snapshot.activated() if snapshot else nullcontext():
                return self.forward(environ)

    def _faults(self, body: bytes) -> object:
        if body:
            self.faults.set([Rule(**fields) for fields in json.loads(body)])
        return [asdict(rule) for rule in self.faults.rules()]

    def _reset(self, _body: bytes) -> object:
        self.faults.clear()
        enforce(on=False)
        with self.lock:
            self._resets += 1
            self._stale_reads.clear()
            self._stale_reads.behavior = ApiBehavior()
            self._stale_snapshot = None
            self._throttled_pages.clear()
            Client(self.moto).post("/moto-api/reset").close()
        self.end_hanging()
        self.release_late()  # The released calls see that a reset has happened and drop their connections.
        return {}


def error_reply(plan: FaultPlan, service: str) -> tuple[bytes, str]:
    """Return the body and content type of an error response with the plan's error code, in the format of
    `service`.
    """
    if service in JSON_SERVICES:
        body = json.dumps({"__type": plan.code, "message": plan.message})
        return body.encode(), "application/x-amz-json-1.0"
    error = f"<Error><Code>{plan.code}</Code><Message>{plan.message}</Message></Error>"
    envelopes = {"s3": "{}", "ec2": "<Response><Errors>{}</Errors></Response>"}
    return envelopes.get(service, "<ErrorResponse>{}</ErrorResponse>").format(error).encode(), "text/xml"


def drop_connection(environ: Environ) -> None:
    """Close the connection without a response and raise `ConnectionAbortedError`."""
    environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
    raise ConnectionAbortedError("a fault rule drops this call")
