"""Reads the query parameters of a request."""

from starlette.requests import Request

from agent.api.transport.responses import HttpError
from agent.config.toml.typed import parse_integer


def read_number(request: Request, name: str, *, default: int, minimum: int, maximum: int) -> int:
    """Return the integer query parameter `name`. Raise `HttpError` if it is malformed or out of range."""
    text = request.query_params.get(name, str(default))
    try:
        return parse_integer(text, minimum, maximum)
    except ValueError:
        reason = f'"{text[:40]}" is not an integer from {minimum} to {maximum}'
        raise HttpError(400, f"invalid query parameter {name}: {reason}") from None
