"""Fuzz tests for all API routes. Every response must match the OpenAPI document, and no role may exceed its
permissions.

Set KAGE_REQUESTS_S to keep fuzzing for that many seconds.
"""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings

from agent.api.transport import tokens
from agent.core.messages import AskKit, TakeOutOfService, TrustReplica
from tests.api.example_reports import hierarchy, status
from tests.api.fake_agent import FakeAgent, served
from tests.console.conftest import ADMIN_SECRET, SECRET, Node
from tests.console.http_requests import console_request, session_token
from tests.server.request_strategies import GeneratedRequest, requests
from tests.server.routes.schema_checks import api_request as socket_request
from tests.server.routes.schema_checks import matches_schema

pytestmark = pytest.mark.exhaustive

SECONDS = float(os.environ.get("KAGE_REQUESTS_S", "0"))
EXAMPLES = 60
REJECTION_CODES = {400, 401, 403, 404, 405, 409, 413, 504}


def fuzz(document: object, check: Callable[[GeneratedRequest], None]) -> None:
    """Call `check` with batches of generated requests for KAGE_REQUESTS_S seconds. Always run at least one
    batch.
    """

    @settings(
        max_examples=EXAMPLES,
        derandomize=not SECONDS,  # A timed run needs different requests in each batch.
        phases=(Phase.generate, Phase.shrink),
        suppress_health_check=list(HealthCheck),
    )
    @given(requests(document))
    def checked(asked: GeneratedRequest) -> None:
        check(asked)

    until = time.monotonic() + SECONDS
    checked()
    while time.monotonic() < until:
        checked()


def test_response_to_any_request_matches_openapi_document(tmp_path: Path) -> None:
    agent, path = FakeAgent(), tmp_path / "agent.sock"
    with served(agent, path):
        _, document = socket_request(path, "GET", "/v1/openapi.json")
        del document["paths"]["/v1/stream"], document["paths"]["/v1/metrics"]  # Neither returns JSON.

        def check(asked: GeneratedRequest) -> None:
            status, answer = socket_request(path, asked.method, asked.target, asked.body)
            if status in {200, 409}:
                content = document["paths"][asked.path][asked.method.lower()]["responses"]["200"]["content"]
                assert matches_schema(answer, content["application/json"]["schema"], document)
            else:
                assert status in REJECTION_CODES, answer
                assert answer["error"]

        fuzz(document, check)


def test_refused_confirmation_matches_openapi_document(tmp_path: Path) -> None:
    path = tmp_path / "agent.sock"
    route = "/v1/protection/confirm"
    with served(FakeAgent(), path):
        _, document = socket_request(path, "GET", "/v1/openapi.json")
        status, answer = socket_request(path, "POST", route, b'{"node": "absent", "id": "plan"}')
    assert status == 409
    content = document["paths"][route]["post"]["responses"]["409"]["content"]
    assert matches_schema(answer, content["application/json"]["schema"], document)


ADMIN_TOKEN = tokens.encode_token(tokens.issue_token("right", "m.sato", "administrator"), ADMIN_SECRET)
TOKENS_BY_CALLER = {
    "nobody": "",
    "a guest": session_token("guest"),
    "an operator": session_token("operator"),
    "an administrator by the console's word alone": session_token("administrator"),
    "an administrator": tokens.encode_token(
        tokens.issue_token("session", "m.sato", "administrator", right=ADMIN_TOKEN), SECRET
    ),
}


@pytest.mark.parametrize("who", TOKENS_BY_CALLER)
def test_no_request_exceeds_permissions_of_role(node: Node, who: str) -> None:
    node.agent.statuses = [status(hierarchy("db-02", ("stopped", "running")))]  # Drills need db-02 as owner.
    _, document = socket_request(node.directory / "agent.sock", "GET", "/v1/openapi.json")
    del document["paths"]["/v1/stream"]
    token = TOKENS_BY_CALLER[who]

    def check(asked: GeneratedRequest) -> None:
        answer = console_request(node, asked.method, asked.target, token, asked.body)
        assert answer.status in {200, *REJECTION_CODES}, answer.body
        json.loads(answer.body)

    fuzz(document, check)
    agent, kinds = node.agent, {type(each) for each in node.agent.commands}
    if who in {"nobody", "a guest"}:
        assert not agent.commands
    if who == "an operator":
        assert TakeOutOfService not in kinds
    if who != "an administrator":
        assert TrustReplica not in kinds
        assert not {"wipe", "create"} & {each.verb for each in agent.commands if isinstance(each, AskKit)}
        assert not agent.drills
        assert not agent.drill_reports
        assert not agent.applied
    assert not agent.departed
    assert not agent.reloads
