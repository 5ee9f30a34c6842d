"""Request parsing, JSON responses and exception handlers shared by the API's endpoints.

Input is validated before it reaches the agent, so invalid input never causes a 500 response.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from agent.api.reports import AnswerReport

T = TypeVar("T")

LARGEST_BODY_BYTES = 4_096
LARGEST_TEXT_BYTES = 2 << 20  # Limit for a JSON body that contains a configuration file.
LARGEST_ID = 2**63 - 1  # The largest integer that the event store can hold.


class HttpError(Exception):
    """An error response to a request, with an HTTP status, a description and a suggested next step."""

    def __init__(self, status: int, error: str, hint: str = "") -> None:
        super().__init__(error)
        self.status, self.error, self.hint = status, error, hint


async def read_body(request: Request, most_bytes: int = LARGEST_BODY_BYTES) -> bytes:
    """Read the whole request body. Raise `HttpError` if the body is too large or the client disconnects."""
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > most_bytes:
                raise HttpError(413, f"the request body is larger than {most_bytes} bytes")
    except ClientDisconnect as exc:
        raise HttpError(400, "the client disconnected before it sent the whole request body") from exc
    return bytes(body)


def decode(body: bytes, shape: type[T], hint: str) -> T:
    """Decode a JSON request body into the given type, treating an empty body as `{}`.

    Raise `HttpError` (400) with `hint` if the body is invalid.
    """
    try:
        return msgspec.json.decode(body or b"{}", type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise HttpError(400, f"invalid request body: {exc}", hint) from exc


def read_number(request: Request, name: str, *, default: int, least: int, most: int) -> int:
    """Return the integer query parameter `name`. Raise `HttpError` if it is malformed or out of range."""
    text = request.query_params.get(name, str(default))
    if text.isascii() and text.isdigit() and len(text) <= len(str(LARGEST_ID)) and least <= int(text) <= most:
        return int(text)
    raise HttpError(
        400, f'invalid query parameter {name}: "{text[:40]}" is not an integer from {least} to {most}'
    )


def to_json(report: object, status: int = 200) -> Response:
    """Return an HTTP response with `report` encoded as JSON."""
    return Response(msgspec.json.encode(report) + b"\n", status, media_type="application/json")


def to_answer(answer: AnswerReport) -> Response:
    """Return a command's result as a JSON response, with status 200 if accepted and 409 if rejected."""
    return to_json(answer, 200 if answer.accepted else 409)


def _to_error(status: int, error: str, hint: str = "") -> Response:
    return to_json({"error": error, "hint": hint}, status)


async def on_refused(_request: Request, exc: Exception) -> Response:
    """Convert an `HttpError` raised by an endpoint to a JSON error response."""
    assert isinstance(exc, HttpError)
    return _to_error(exc.status, exc.error, exc.hint)


async def on_http(request: Request, exc: Exception) -> Response:
    """Convert a routing error (unknown path or unsupported method) to a JSON error response."""
    assert isinstance(exc, HTTPException)
    if exc.status_code == 405:
        return _to_error(405, f"{request.url.path} does not support the method {request.method}")
    return _to_error(
        exc.status_code, f"{request.url.path}: {exc.detail}", "GET /v1/openapi.json lists the API"
    )


async def on_timeout(_request: Request, _exc: Exception) -> Response:
    """Return a 504 response for a request that timed out inside the agent."""
    error = "the request timed out inside the agent; the command may still be executed"
    return _to_error(504, error, "run `kage status` to see the result")


async def on_defect(_request: Request, _exc: Exception) -> Response:
    """Return a 500 response for an unexpected exception. The HTTP server logs the exception itself."""
    return _to_error(
        500,
        "the request failed with an internal error in the agent; this is a bug in Kagemusha",
        "run `journalctl -u kagemusha` to see the details",
    )
