"""Tests that the OpenAPI document matches the API, and that the console's socket offers only a subset of the
routes.
"""

import asyncio
import re
from pathlib import Path

import pytest

from agent.api.transport import tokens
from agent.server.main import serve_console
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent, server_thread, wait_until_listening
from tests.server.routes.schema_checks import api_request, matches_schema

DOCS = Path(__file__).parents[3] / "docs/reference/api.md"


def test_get_responses_match_openapi_schema(agent: FakeAgent, socket_path: Path) -> None:
    agent.stored_events = [event(1)]
    _, document = api_request(socket_path, "GET", "/v1/openapi.json")
    looked_at = 0
    for path, methods in document["paths"].items():
        content = methods.get("get", {}).get("responses", {}).get("200", {}).get("content", {})
        if "{" not in path and "application/json" in content:
            status, answer = api_request(socket_path, "GET", path)
            assert status == 200, path
            assert matches_schema(answer, content["application/json"]["schema"], document), path
            assert not matches_schema({"strange": 1}, content["application/json"]["schema"], document), path
            looked_at += 1
    assert looked_at >= 5


def test_api_doc_lists_every_route(agent: FakeAgent, socket_path: Path) -> None:
    _, document = api_request(socket_path, "GET", "/v1/openapi.json")
    page = DOCS.read_text()
    for path, methods in document["paths"].items():
        shown = re.sub(r"{(\w+)}", lambda found: found[1].upper(), path)
        for method in methods:
            verb = shown.rpartition("/")[2]
            assert f"`{method.upper()} {shown}" in page or f"`{verb}`" in page, (method, path)


@pytest.fixture
def console(tmp_path: Path) -> Path:
    return tmp_path / "console"


def test_console_socket_hides_or_forbids_privileged_routes(console: Path) -> None:
    agent = FakeAgent()
    with server_thread(serve_console(agent, console), wait_until_listening(console / "agent.sock")):
        socket_path = console / "agent.sock"
        assert console.stat().st_mode & 0o777 == 0o750
        assert api_request(socket_path, "GET", "/v1/status")[0] == 200
        for method, target in (
            ("POST", "/v1/depart"),
            ("POST", "/v1/config/reload"),
            ("POST", "/v1/mirrors/mirror-dir1/convert"),
        ):
            assert api_request(socket_path, method, target)[0] == 404, target
        _, told = api_request(socket_path, "GET", "/v1/console")
        assert not told["rights"]
        forged = tokens.issue_token("right", "m.sato", "administrator")
        for method, target in (
            ("GET", "/v1/config"),
            ("GET", "/v1/config/changes/{change}"),
            ("POST", "/v1/config/apply"),
            ("POST", "/v1/config/plan"),
            ("POST", "/v1/config/form"),
            ("POST", "/v1/config/edit"),
            ("GET", "/v1/config/hosts"),
            ("POST", "/v1/config/merge"),
            ("GET", "/v1/config/versions"),
            ("GET", "/v1/config/versions/1"),
            ("POST", "/v1/config/versions/1/plan"),
            ("POST", "/v1/config/versions/1/rollback"),
            ("GET", "/v1/protection"),
            ("POST", "/v1/protection/plan"),
            ("POST", "/v1/protection/confirm"),
            ("POST", "/v1/mirrors/mirror-dir1/create"),
            ("POST", "/v1/mirrors/mirror-dir1/begin"),
            ("POST", "/v1/drills"),
            ("POST", "/v1/drills/report"),
            ("POST", "/v1/mirrors/mirror-dir1/wipe"),
            ("POST", "/v1/mirrors/mirror-dir1/force"),
        ):
            for right in ("", tokens.encode_token(forged, bytes.fromhex(told["secrets"][0]))):
                assert api_request(socket_path, method, target, admin_token=right)[0] == 403, target
        assert api_request(socket_path, "POST", "/v1/files", b"{}")[0] == 404
        assert api_request(socket_path, "POST", "/v1/host", b"{}")[0] == 404
        assert api_request(socket_path, "POST", "/v1/quorum/force", b'{"nodes_are_off": []}')[0] == 404
        word = b'{"node": "db-02", "owner_is_off": "db-01"}'
        assert api_request(socket_path, "POST", "/v1/hierarchies/groupware/in-service", word)[0] == 403
        assert not agent.commands
        assert not agent.departed


def test_console_socket_failure_only_logs_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "console").write_text("not a folder")
    asyncio.run(serve_console(FakeAgent(), tmp_path / "console"))
    assert "cannot serve the API for the web console" in caplog.text


def test_in_service_rejects_stale_term(agent: FakeAgent, socket_path: Path) -> None:
    target = "/v1/hierarchies/groupware/in-service"
    status, answer = api_request(socket_path, "POST", target, b'{"node": "db-02", "term": 2}')
    assert (status, answer["text"]) == (
        409,
        (
            "the ownership of groupware has changed since you read its status: the "
            "term is now 3, not 2. Check the status and retry."
        ),
    )
    assert not agent.commands
    assert api_request(socket_path, "POST", target, b'{"node": "db-02", "term": 3}')[0] == 200
