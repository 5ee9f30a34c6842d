"""Request parsing, JSON responses and exception handlers shared by the API's endpoints.

Input is validated before it reaches the agent, so invalid input never causes a 500 response.
"""

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from agent.api.reports import AnswerReport
from agent.core.text.phrases import Phrase, Text, message
from agent.decoding import decode_json
from agent.i18n import in_english

MAX_BODY_BYTES = 4_096
MAX_CONFIG_BODY_BYTES = 2 << 20  # Limit for a JSON body that contains a configuration file.
MAX_HOST_BODY_BYTES = 768 << 10  # Limit for a list of units, which must fit into one RPC message.
MAX_EVENT_ID = 2**63 - 1  # The largest integer that the event store can hold.


class HttpError(Exception):
    """An error response to a request, with an HTTP status, a description and a suggested next step."""

    def __init__(self, status: int, error: Text, hint: Text = "") -> None:
        super().__init__(in_english(error))
        self.status, self.error, self.hint = status, in_english(error), in_english(hint)
        self.phrase: Phrase | None = None  # The translatable form of the error and its hint.
        if not isinstance(error, str):
            self.phrase = message("lines", first=error, rest=hint) if hint else error


async def read_body(request: Request, max_bytes: int = MAX_BODY_BYTES) -> bytes:
    """Read the whole request body. Raise `HttpError` if the body is too large or the client disconnects."""
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > max_bytes:
                raise HttpError(413, f"the request body is larger than {max_bytes} bytes")
    except ClientDisconnect as exc:
        raise HttpError(400, "the client disconnected before it sent the whole request body") from exc
    return bytes(body)


def decode[T](body: bytes, body_type: type[T], hint: str) -> T:
    """Decode a JSON request body into the given type, treating an empty body as `{}`.

    Raise `HttpError` (400) with `hint` if the body is invalid.
    """
    try:
        return decode_json(body or b"{}", type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise HttpError(400, f"invalid request body: {exc}", hint) from exc


def to_json(report: object, status: int = 200) -> Response:
    """Return an HTTP response with `report` encoded as JSON."""
    return Response(msgspec.json.encode(report) + b"\n", status, media_type="application/json")


def command_response(answer: AnswerReport) -> Response:
    """Return a command's result as a JSON response, with status 200 if accepted and 409 if rejected."""
    return to_json(answer, 200 if answer.accepted else 409)


def _error_response(status: int, error: str, hint: str = "") -> Response:
    return to_json({"error": error, "hint": hint}, status)


async def on_http_error(_request: Request, exc: Exception) -> Response:
    """Convert an `HttpError` raised by an endpoint to a JSON error response."""
    assert isinstance(exc, HttpError)
    if exc.phrase is not None:
        return to_json({"error": exc.error, "hint": exc.hint, "phrase": exc.phrase}, exc.status)
    return _error_response(exc.status, exc.error, exc.hint)


async def on_routing_error(request: Request, exc: Exception) -> Response:
    """Convert a routing error (unknown path or unsupported method) to a JSON error response."""
    assert isinstance(exc, HTTPException)
    if exc.status_code == 405:
        return _error_response(405, f"{request.url.path} does not support the method {request.method}")
    return _error_response(
        exc.status_code, f"{request.url.path}: {exc.detail}", "GET /v1/openapi.json lists the API"
    )


async def on_timeout(_request: Request, _exc: Exception) -> Response:
    """Return a 504 response for a request that timed out inside the agent."""
    error = "the request timed out inside the agent; the command may still be executed"
    return _error_response(504, error, "run `kage status` to see the result")


async def on_internal_error(_request: Request, _exc: Exception) -> Response:
    """Return a 500 response for an unexpected exception. The HTTP server logs the exception itself."""
    return _error_response(
        500,
        "the request failed with an internal error in the agent; this is a bug in Kagemusha",
        "run `kage logs` to see the details",
    )
