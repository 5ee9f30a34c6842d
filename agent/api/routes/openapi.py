"""What may be asked of an agent: its routes and its OpenAPI document come from one entry for each request."""

from __future__ import annotations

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
Within = Callable[[Endpoint], Endpoint]  # adds the API's default timeout


class Guard(Protocol):
    """Restricts an endpoint to administrators when it is called through the console's socket."""

    def __call__(self, endpoint: Endpoint, verbs: Collection[str] | None = None, /) -> Endpoint:
        """Wrap `endpoint`. With `verbs`, only those subcommands are restricted."""


class ProblemBody(msgspec.Struct):
    """What every answer but 200 and 409 says."""

    error: str
    hint: str = ""


@dataclass(frozen=True)
class Operation:
    """One request."""

    path: str  # as Starlette writes it
    endpoint: Endpoint
    summary: str
    answer: Any  # the type of a good answer; a str: text of that media type
    method: str = "GET"
    body: type | None = None
    verbs: Mapping[str, type] = field(default_factory=dict)  # by the last part of the path, and their bodies
    query: tuple[str, ...] = ()  # what may stand in it
    console: bool = False  # the console may call it: it can be undone, or its endpoint is guarded

    def route(self) -> Route:
        """Starlette's side of it."""
        return Route(self.path, self.endpoint, methods=[self.method])

    def paths(self) -> Iterator[tuple[str, type | None]]:
        """Each path as OpenAPI writes it, with its body."""
        path = re.sub(r"{(\w+):path}", r"{\1}", self.path)
        if not self.verbs:
            yield path, self.body
        for verb, body in self.verbs.items():
            yield path.replace("{verb}", verb), body


console_get = partial(Operation, console=True)
post = partial(Operation, method="POST", answer=AnswerReport)
console_post = partial(post, console=True)


def openapi(operations: Iterable[Operation], version: str) -> dict[str, Any]:
    """The OpenAPI 3.1 document of these operations."""
    each = [(path, body, one) for one in operations for path, body in one.paths()]
    types = [ProblemBody, *(body for _, body, _ in each if body is not None)]
    types += [one.answer for _, _, one in each if not isinstance(one.answer, str)]
    schemas, components = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    schema_of = dict(zip(map(repr, types), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for path, body, one in each:
        described: dict[str, Any] = {"summary": one.summary, "responses": _responses(one, schema_of)}
        names = re.findall(r"{(\w+)}", path)
        parameters = [
            {"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names
        ] + [{"name": name, "in": "query", "schema": {}} for name in one.query]
        if parameters:
            described["parameters"] = parameters
        if body is not None:
            described["requestBody"] = {"content": _json(schema_of[repr(body)])}
        paths.setdefault(path, {})[one.method.lower()] = described
    info = {"title": "Kagemusha", "version": version}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": {"schemas": components}}


def _responses(one: Operation, schema_of: Mapping[str, Any]) -> dict[str, Any]:
    problem = {"description": "bad input, or no answer", "content": _json(schema_of[repr(ProblemBody)])}
    if isinstance(one.answer, str):
        good = {one.answer: {"schema": {"type": "string"}}}
        return {"200": {"description": "text", "content": good}, "default": problem}
    answer = _json(schema_of[repr(one.answer)])
    responses = {"200": {"description": "the report", "content": answer}, "default": problem}
    if one.method == "POST":
        responses["409"] = {"description": "refused", "content": answer}
    return responses


def _json(schema: Any) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}
