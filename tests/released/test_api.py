"""Tests that the agent and `kage` each work with their counterpart of the previous release."""

import json
from pathlib import Path
from typing import Any

import pytest

from agent.api.client import AgentClient
from tests.api.fake_agent import served
from tests.released.answers import ASKING, LOOKING, agent_for_commands, agent_for_queries, run, shape
from tests.released.checkout import PREVIOUS_RELEASE, recorded
from tests.released.offered import breaking_changes

pytestmark = pytest.mark.slow


def response_shape(answer: str) -> Any:
    """Return the shape of a JSON response, or "text" for any other response."""
    return shape(json.loads(answer)) if answer.startswith(("{", "[")) else "text"


def not_found(target: str) -> tuple[int, bytes]:
    """Return the 404 response that every agent sends for an unknown path."""
    path = target.partition("?")[0]
    return 404, json.dumps(
        {"error": f"{path}: Not Found", "hint": "GET /v1/openapi.json lists the API"}
    ).encode()


def test_current_agent_answers_requests_of_released_cli(tmp_path: Path) -> None:
    api, client = recorded(PREVIOUS_RELEASE, "api.json"), AgentClient(tmp_path / "agent.sock")
    for lines, agent in ((LOOKING, agent_for_queries()), (ASKING, agent_for_commands())):
        with served(agent, tmp_path / "agent.sock"):
            for exchange in (each for line in lines for each in api.get(line, ())):
                method, target, body = exchange["asks"]
                status, answer = client._exchange(method, target, None if body is None else body.encode())
                assert status == exchange["status"], (method, target, answer)
                assert (
                    list(
                        breaking_changes(response_shape(answer.decode()), response_shape(exchange["answer"]))
                    )
                    == []
                )


def test_current_cli_understands_responses_of_released_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This combination occurs between the package upgrade and the agent's restart."""
    printed = recorded(PREVIOUS_RELEASE, "answers.json")
    for line, exchanges in recorded(PREVIOUS_RELEASE, "api.json").items():
        answers = {tuple(each["asks"][:2]): (each["status"], each["answer"].encode()) for each in exchanges}
        monkeypatch.setattr(
            AgentClient,
            "_exchange",
            lambda _self, method, target, _body, by=answers: by.get((method, target), not_found(target)),
        )
        assert list(breaking_changes(run(line, tmp_path), printed[line], line)) == []
