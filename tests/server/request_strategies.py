"""Hypothesis strategies that generate valid and invalid requests from the API's OpenAPI document."""

import json
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from hypothesis import strategies as some

NAMES = ("groupware", "db-01", "db-02", "ip-vip", "eni-0", "mirror-dir1", "x")
MAX_DEPTH = 3
any_json = some.recursive(
    some.none() | some.booleans() | some.integers() | some.floats(allow_nan=False) | some.text(max_size=20),
    lambda inner: some.lists(inner, max_size=3) | some.dictionaries(some.text(max_size=8), inner, max_size=3),
    max_leaves=5,
)


class GeneratedRequest(NamedTuple):
    """A generated HTTP request."""

    method: str
    path: str  # The path template, as in the OpenAPI document.
    target: str
    body: bytes


def requests(document: Any) -> some.SearchStrategy[GeneratedRequest]:
    """Return a strategy for requests that picks all routes equally often. Many requests match the route's
    schema.
    """
    routes = [(path, method) for path, methods in document["paths"].items() for method in methods]
    return some.sampled_from(routes).flatmap(lambda route: _route_request(document, *route))


@some.composite
def _route_request(draw: some.DrawFn, document: Any, path: str, method: str) -> GeneratedRequest:
    described = document["paths"][path][method]
    target, query = path, dict[str, object]()
    for parameter in described.get("parameters", ()):
        value = draw(some.sampled_from(NAMES) | some.integers(-1, 10) | some.text(max_size=20))
        if parameter["in"] == "path":
            name = str(value).rstrip("/")  # The server redirects a path that ends with a slash.
            target = target.replace(f"{{{parameter['name']}}}", quote(name, safe="") or "x")
        elif draw(some.booleans()):
            query[parameter["name"]] = value
    schema = described.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema")
    body = any_json if schema is None else some.one_of(schema_values(schema, document), any_json)
    encoded = body.map(lambda value: json.dumps(value).encode()) | some.binary(max_size=50)
    wrong_method = draw(some.integers(0, 19)) == 0
    return GeneratedRequest(
        method="PUT" if wrong_method else method.upper(),
        path=path,
        target=f"{target}?{urlencode(query)}" if query else target,
        body=draw(encoded),
    )


def schema_values(schema: Any, document: Any, depth: int = 0) -> some.SearchStrategy[Any]:
    """Return a strategy for values that match `schema`. Support only the parts of JSON Schema that the
    OpenAPI document uses.
    """
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return schema_values(document["components"]["schemas"][name], document, depth)
    if "anyOf" in schema:
        return some.one_of(*(schema_values(option, document, depth) for option in schema["anyOf"]))
    if "enum" in schema:
        return some.sampled_from(schema["enum"])
    match schema.get("type"):
        case "object":
            known = schema.get("properties", {})
            needed = {
                name: schema_values(known[name], document, depth + 1) for name in schema.get("required", ())
            }
            others = (
                {}
                if depth > MAX_DEPTH
                else {name: field for name, field in known.items() if name not in needed}
            )
            return some.fixed_dictionaries(
                needed,
                optional={name: schema_values(field, document, depth + 1) for name, field in others.items()},
            )
        case "array":
            return some.lists(
                schema_values(schema["items"], document, depth + 1), max_size=0 if depth > MAX_DEPTH else 2
            )
        case "string":
            return some.sampled_from(NAMES) | some.text(max_size=20)
        case "integer":
            return some.integers()
        case "number":
            return some.floats(allow_nan=False, allow_infinity=False)
        case "boolean":
            return some.booleans()
        case _:
            return some.none()
