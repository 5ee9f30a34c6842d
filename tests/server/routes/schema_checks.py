"""Helpers that call a route and check the response against the OpenAPI schema."""

import http.client
import json
import socket
from pathlib import Path
from typing import Any


def api_request(
    path: Path, method: str, target: str, body: bytes | None = None, admin_token: str = ""
) -> tuple[int, Any]:
    """Send one HTTP request to the Unix socket `path`, optionally with an admin token. Return the status code
    and the decoded JSON body.
    """
    connection = http.client.HTTPConnection("agent", timeout=10)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(10)
    connection.sock.connect(str(path))
    try:
        connection.request(
            method, target, body, {"Authorization": f"Bearer {admin_token}"} if admin_token else {}
        )
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def matches_schema(value: Any, schema: Any, document: Any) -> bool:
    """Return whether a JSON value matches `schema`. Support only the parts of JSON Schema that the OpenAPI
    document uses.
    """
    if "$ref" in schema:
        return matches_schema(
            value, document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document
        )
    if "anyOf" in schema:
        return any(matches_schema(value, item, document) for item in schema["anyOf"])
    if "enum" in schema:
        return value in schema["enum"]
    match schema.get("type"):
        case "object":
            known, other = schema.get("properties", {}), schema.get("additionalProperties", {})
            return (
                isinstance(value, dict)
                and set(schema.get("required", ())) <= set(value)
                and all(matches_schema(item, known.get(key, other), document) for key, item in value.items())
            )
        case "array":
            return isinstance(value, list) and all(
                matches_schema(item, schema["items"], document) for item in value
            )
    scalars = {"string": str, "integer": int, "number": int | float, "boolean": bool, "null": type(None)}
    return isinstance(value, scalars[schema["type"]])
