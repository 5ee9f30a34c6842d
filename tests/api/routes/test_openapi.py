"""The API's document of itself says what it takes and answers, and the console may ask less."""

from __future__ import annotations

import asyncio
import http.client
import json
import re
import socket
from pathlib import Path
from typing import Any

import pytest

from agent.api.server import serve_console
from agent.api.transport import tokens
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent, running, until_it_listens

DOCS = Path(__file__).parents[3] / "docs/api.md"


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


def test_every_report_is_what_the_document_says(agent: FakeAgent, socket_path: Path) -> None:
    agent.events_kept = [event(1)]
    _, document = ask(socket_path, "GET", "/v1/openapi.json")
    looked_at = 0
    for path, methods in document["paths"].items():
        content = methods.get("get", {}).get("responses", {}).get("200", {}).get("content", {})
        if "{" not in path and "application/json" in content:
            status, answer = ask(socket_path, "GET", path)
            assert status == 200, path
            assert fits(answer, content["application/json"]["schema"], document), path
            assert not fits({"strange": 1}, content["application/json"]["schema"], document), path
            looked_at += 1
    assert looked_at >= 5


def test_the_page_on_the_api_lists_every_request(agent: FakeAgent, socket_path: Path) -> None:
    _, document = ask(socket_path, "GET", "/v1/openapi.json")
    page = DOCS.read_text()
    for path, methods in document["paths"].items():
        shown = re.sub(r"{(\w+)}", lambda found: found[1].upper(), path)
        for method in methods:
            verb = shown.rpartition("/")[2]
            assert f"`{method.upper()} {shown}" in page or f"`{verb}`" in page, (method, path)


@pytest.fixture
def console(tmp_path: Path) -> Path:
    return tmp_path / "console"


def test_the_console_may_ask_less(console: Path) -> None:
    agent = FakeAgent()
    with running(serve_console(agent, console), until_it_listens(console / "agent.sock")):
        socket_path = console / "agent.sock"
        assert console.stat().st_mode & 0o777 == 0o750
        assert ask(socket_path, "GET", "/v1/status")[0] == 200
        for method, target in (
            ("POST", "/v1/depart"),
            ("POST", "/v1/config/reload"),
            ("POST", "/v1/mirrors/mirror-dir1/create"),
        ):
            assert ask(socket_path, method, target)[0] == 404, target
        _, told = ask(socket_path, "GET", "/v1/console")
        assert not told["rights"]
        forged = tokens.make("right", "m.sato", "administrator")
        for method, target in (
            ("GET", "/v1/config"),
            ("POST", "/v1/config/apply"),
            ("POST", "/v1/config/plan"),
            ("POST", "/v1/drills"),
            ("POST", "/v1/drills/report"),
            ("POST", "/v1/mirrors/mirror-dir1/wipe"),
            ("POST", "/v1/mirrors/mirror-dir1/force"),
        ):
            for right in ("", tokens.write(forged, bytes.fromhex(told["secrets"][0]))):
                assert ask(socket_path, method, target, right=right)[0] == 403, target
        word = b'{"node": "db-02", "owner_is_off": "db-01"}'
        assert ask(socket_path, "POST", "/v1/hierarchies/groupware/in-service", word)[0] == 403
        assert not agent.commands
        assert not agent.departed


def test_an_agent_goes_on_without_a_console(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "console").write_text("not a folder")
    asyncio.run(serve_console(FakeAgent(), tmp_path / "console"))
    assert "no console can reach this agent" in caplog.text


def test_a_move_that_was_planned_on_an_older_view_is_refused(agent: FakeAgent, socket_path: Path) -> None:
    target = "/v1/hierarchies/groupware/in-service"
    status, answer = ask(socket_path, "POST", target, b'{"node": "db-02", "term": 2}')
    assert (status, answer["text"]) == (409, "groupware has moved since you looked: term 3, not 2")
    assert not agent.commands
    assert ask(socket_path, "POST", target, b'{"node": "db-02", "term": 3}')[0] == 200
