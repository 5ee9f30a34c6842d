"""The wording of a diagnosis beside the label of its resource and the names of its nodes."""

import pytest
from msgspec.structs import replace

from agent.health.causes.cause_text import statement_text
from agent.health.causes.resource_causes import describe_diagnosis
from tests.api.example_reports import hierarchy
from tests.health.causes.test_causes import DATABASE, NODES, diagnosis

KILLED = "the main process of web.service was killed by SIGKILL"


def describe(id_: str, nodes: list[str], language: str = "en", **values: str) -> str:
    view = hierarchy()
    view = replace(view, resources=[replace(item, label="web.service") for item in view.resources])
    return statement_text(describe_diagnosis(diagnosis(id_, tag=DATABASE, **values), view, nodes), language)


@pytest.mark.parametrize(
    ("why", "expected"),
    [
        (KILLED, "its main process was killed by SIGKILL"),
        ("web.service is inactive (dead)", "it is inactive (dead)"),
        ("web.service: Start request repeated too quickly", "Start request repeated too quickly"),
        ("my-web.service is inactive (dead)", "my-web.service is inactive (dead)"),
    ],
)
def test_unit_is_named_once(why: str, expected: str) -> None:
    assert describe("observed", ["db-01"], why=why) == f"web.service failed on db-01: {expected}"


@pytest.mark.parametrize("language", ["en", "ja"])
def test_pid_is_given_only_for_single_node(language: str) -> None:
    holder = {"port": "80", "program": "python3", "pid": "393"}
    assert "393" in describe("port-taken", NODES[:1], language, **holder)
    text = describe("port-taken", NODES, language, **holder)
    assert "python3" in text
    assert "PID" not in text
