"""Whatever is asked, at whichever route: an answer as the API names it, and nothing done without a right.

KAGE_REQUESTS_S has it go on for so many seconds.
"""

from __future__ import annotations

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
from tests.api.requests import Asked, requests
from tests.api.routes.schema_checks import ask as ask_socket
from tests.api.routes.schema_checks import fits
from tests.console.conftest import RIGHTS, SECRET, Node
from tests.console.http_requests import ask, session

pytestmark = pytest.mark.exhaustive

SECONDS = float(os.environ.get("KAGE_REQUESTS_S", "0"))
EXAMPLES = 60
REFUSALS = {400, 401, 403, 404, 405, 409, 413, 504}


def for_a_while(document: object, check: Callable[[Asked], None]) -> None:
    """Give it many requests, at least once."""

    @settings(
        max_examples=EXAMPLES,
        derandomize=not SECONDS,  # else each time others
        phases=(Phase.generate, Phase.shrink),
        suppress_health_check=list(HealthCheck),
    )
    @given(requests(document))
    def checked(asked: Asked) -> None:
        check(asked)

    until = time.monotonic() + SECONDS
    checked()
    while time.monotonic() < until:
        checked()


def test_the_agent_answers_any_request_as_its_document_says(tmp_path: Path) -> None:
    agent, path = FakeAgent(), tmp_path / "agent.sock"
    with served(agent, path):
        _, document = ask_socket(path, "GET", "/v1/openapi.json")
        del document["paths"]["/v1/stream"], document["paths"]["/v1/metrics"]  # an endless one, and text

        def check(asked: Asked) -> None:
            status, answer = ask_socket(path, asked.method, asked.target, asked.body)
            if status in {200, 409}:
                content = document["paths"][asked.path][asked.method.lower()]["responses"]["200"]["content"]
                assert fits(answer, content["application/json"]["schema"], document)
            else:
                assert status in REFUSALS, answer
                assert answer["error"]

        for_a_while(document, check)


RIGHT = tokens.write(tokens.make("right", "m.sato", "administrator"), RIGHTS)
WHO = {
    "nobody": "",
    "a guest": session("guest"),
    "an operator": session("operator"),
    "an administrator by the console's word alone": session("administrator"),
    "an administrator": tokens.write(tokens.make("session", "m.sato", "administrator", right=RIGHT), SECRET),
}


@pytest.mark.parametrize("who", WHO)
def test_nobody_does_by_any_request_what_his_role_may_not(node: Node, who: str) -> None:
    node.agent.then = [status(hierarchy("db-02", ("stopped", "running")))]  # where drills want it
    _, document = ask_socket(node.directory / "agent.sock", "GET", "/v1/openapi.json")
    del document["paths"]["/v1/stream"]
    token = WHO[who]

    def check(asked: Asked) -> None:
        answer = ask(node, asked.method, asked.target, token, asked.body)
        assert answer.status in {200, *REFUSALS}, answer.body
        json.loads(answer.body)

    for_a_while(document, check)
    agent, kinds = node.agent, {type(each) for each in node.agent.commands}
    if who in {"nobody", "a guest"}:
        assert not agent.commands
    if who == "an operator":
        assert TakeOutOfService not in kinds
    if who != "an administrator":
        assert TrustReplica not in kinds
        assert "wipe" not in {each.verb for each in agent.commands if isinstance(each, AskKit)}
        assert not agent.drills
        assert not agent.drilled
        assert not agent.applied
    assert not agent.departed
    assert not agent.reloads
