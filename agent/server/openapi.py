"""Declarative definition of API operations, from which both the routes and the OpenAPI document are built."""

import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent.api.reports import AnswerReport

Endpoint = Callable[[Request], Awaitable[Response]]
TimeoutWrapper = Callable[[Endpoint], Endpoint]  # Adds the API's default request timeout to an endpoint.


class Guard(Protocol):
    """Restricts an endpoint to administrators when it is called through the console's socket."""

    def __call__(self, endpoint: Endpoint, subcommands: Collection[str] | None = None, /) -> Endpoint:
        """Wrap `endpoint` to require an admin token, for all requests or only for `subcommands`."""


class ProblemBody(msgspec.Struct):
    """The body of an error response, which is any response with a status other than 200 and 409."""

    error: str
    hint: str = ""


@dataclass(frozen=True)
class Operation:
    """The definition of one API operation: its route, its handler, and its request and response types."""

    path: str  # In Starlette's path syntax.
    endpoint: Endpoint
    summary: str
    answer: Any  # The type of a successful response, or a media type (str) for a text response.
    method: str = "GET"
    body: type | None = None
    # Request body type for each subcommand, which is the last segment of the path.
    verbs: Mapping[str, type] = field(default_factory=dict)
    query: tuple[str, ...] = ()  # Names of the accepted query parameters.
    # The web console may call the operation, because it is reversible or its endpoint is guarded.
    console: bool = False

    def route(self) -> Route:
        """Return the Starlette route for this operation."""
        return Route(self.path, self.endpoint, methods=[self.method])

    def paths(self) -> Iterator[tuple[str, type | None]]:
        """Yield the operation's OpenAPI paths, one per subcommand, each with its request body type."""
        path = re.sub(r"{(\w+):path}", r"{\1}", self.path)
        if not self.verbs:
            yield path, self.body
        for verb, body in self.verbs.items():
            yield path.replace("{verb}", verb), body


console_get = partial(Operation, console=True)
post = partial(Operation, method="POST", answer=AnswerReport)
console_post = partial(post, console=True)


def openapi(operations: Iterable[Operation], version: str) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document that describes the given operations."""
    entries = [(path, body, operation) for operation in operations for path, body in operation.paths()]
    types = [ProblemBody, *(body for _, body, _ in entries if body is not None)]
    types += [operation.answer for _, _, operation in entries if not isinstance(operation.answer, str)]
    schemas, components = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    schema_of = dict(zip(map(repr, types), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for path, body, operation in entries:
        description: dict[str, Any] = {
            "summary": operation.summary,
            "responses": _responses(operation, schema_of),
        }
        names = re.findall(r"{(\w+)}", path)
        parameters = [
            {"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names
        ] + [{"name": name, "in": "query", "schema": {}} for name in operation.query]
        if parameters:
            description["parameters"] = parameters
        if body is not None:
            description["requestBody"] = {"content": _json_content(schema_of[repr(body)])}
        paths.setdefault(path, {})[operation.method.lower()] = description
    info = {"title": "Kagemusha", "version": version}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": components}}


def _responses(operation: Operation, schema_of: Mapping[str, Any]) -> dict[str, Any]:
    problem = {
        "description": "The request was invalid, failed or timed out.",
        "content": _json_content(schema_of[repr(ProblemBody)]),
    }
    if isinstance(operation.answer, str):
        text = {operation.answer: {"schema": {"type": "string"}}}
        return {"200": {"description": "The response as text.", "content": text}, "default": problem}
    content = _json_content(schema_of[repr(operation.answer)])
    responses = {
        "200": {"description": "The requested report or result.", "content": content},
        "default": problem,
    }
    if operation.method == "POST":
        responses["409"] = {"description": "The command was rejected.", "content": content}
    return responses


def _json_content(schema: Any) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}
