"""Helpers that call a route and check the response against the OpenAPI schema."""

from __future__ import annotations

import http.client
import json
import socket
from pathlib import Path
from typing import Any


def ask(path: Path, method: str, target: str, body: bytes | None = None, right: str = "") -> tuple[int, Any]:
    connection = http.client.HTTPConnection("agent", timeout=10)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(10)
    connection.sock.connect(str(path))
    try:
        connection.request(method, target, body, {"Authorization": f"Bearer {right}"} if right else {})
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def fits(value: Any, schema: Any, document: Any) -> bool:
    """Whether a JSON value has that schema, as far as the document uses JSON Schema."""
    if "$ref" in schema:
        return fits(value, document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document)
    if "anyOf" in schema:
        return any(fits(value, each, document) for each in schema["anyOf"])
    match schema.get("type"):
        case "object":
            known, other = schema.get("properties", {}), schema.get("additionalProperties", {})
            return (
                isinstance(value, dict)
                and set(schema.get("required", ())) <= set(value)
                and all(fits(each, known.get(key, other), document) for key, each in value.items())
            )
        case "array":
            return isinstance(value, list) and all(fits(each, schema["items"], document) for each in value)
        case "string":
            return isinstance(value, str)
        case "integer":
            return isinstance(value, int)
        case "number":
            return isinstance(value, int | float)
        case "boolean":
            return isinstance(value, bool)
        case "null":
            return value is None
    raise AssertionError(schema)
