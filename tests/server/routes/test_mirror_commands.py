"""Tests for the mirror command routes, which must reject invalid or unsafe requests before they reach the
core.
"""

from pathlib import Path
from typing import Any

import pytest

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, StatusReport
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, TrustReplica
from agent.server.backend import kit_queries
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import (
    ALONE,
    BOTH,
    HELD,
    IN_SYNC,
    OLDER,
    TAG,
    kit_details,
    mirrored,
    source_details,
    target_details,
)
from tests.server.http_requests import api_request

GROUPWARE = HierarchyId("groupware")


@pytest.fixture
def client(agent: FakeAgent, socket_path: Path) -> AgentClient:
    agent.statuses = [BOTH]
    agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    return AgentClient(socket_path)


def kit_command(verb: str, on: str | None = None, /, **arguments: str) -> AskKit:
    """Return the `AskKit` command that the core should receive."""
    node, pairs = None if on is None else NodeId(on), tuple(arguments.items())
    return AskKit(hierarchy=GROUPWARE, tag=Tag(TAG), node=node, verb=verb, arguments=pairs)


@pytest.mark.parametrize(
    ("seen", "verb", "body", "command"),
    [
        (BOTH, "pause", {"node": "db-02"}, kit_command("pause", node="db-02")),
        (BOTH, "resume", {"node": "db-02"}, kit_command("resume", node="db-02")),
        (BOTH, "resync", {"node": "db-02"}, kit_command("resync", node="db-02")),
        (BOTH, "full-resync", {"node": "db-02"}, kit_command("full-resync", node="db-02")),
        (BOTH, "verify", {}, kit_command("verify")),
        (BOTH, "grow", {}, kit_command("grow")),
        (BOTH, "rebuild-bitmap", {}, kit_command("rebuild-bitmap")),
        (BOTH, "throttle", {"bytes_per_s": 50_000_000}, kit_command("throttle", bytes_per_s="50000000")),
        (ALONE, "wipe", {"node": "db-02"}, kit_command("wipe", "db-02")),
        (mirrored(owner=None), "create", {"node": "db-01"}, kit_command("create", "db-01")),
        (
            mirrored(owner=None),
            "create",
            {"node": "db-02", "mkfs": "xfs", "overwrite": True},
            kit_command("create", "db-02", mkfs="xfs", overwrite="yes"),
        ),
        (
            mirrored(owner=None),
            "begin",
            {"node": "db-02"},
            TrustReplica(hierarchy=GROUPWARE, node=NodeId("db-02"), first=True, lose_writes_of=()),
        ),
        (
            OLDER,
            "force",
            {"node": "db-02", "lose_writes_of": ["db-01"]},
            TrustReplica(
                hierarchy=GROUPWARE, node=NodeId("db-02"), first=False, lose_writes_of=(NodeId("db-01"),)
            ),
        ),
    ],
)
def test_mirror_request_is_forwarded_as_core_command(
    agent: FakeAgent,
    client: AgentClient,
    seen: StatusReport,
    verb: str,
    body: dict[str, Any],
    command: object,
) -> None:
    agent.statuses = [seen]
    assert client.ask_mirror(TAG, verb, body) == AnswerReport(accepted=True, text="begun")
    assert agent.commands == [command]


def test_encrypt_calls_source_last_and_stops_at_first_rejection(
    agent: FakeAgent, client: AgentClient
) -> None:
    agent.details = {
        "db-01": source_details(**IN_SYNC, encrypted=False),
        "db-02": kit_details(encrypted=False),
    }
    assert client.ask_mirror(TAG, "encrypt", {}).accepted
    assert agent.commands == [kit_command("encrypt", "db-02"), kit_command("encrypt", "db-01")]
    agent.commands, agent.response = [], AnswerReport(accepted=False, text="its disk hangs")
    assert client.ask_mirror(TAG, "encrypt", {}) == AnswerReport(accepted=False, text="db-02: its disk hangs")
    assert agent.commands == [kit_command("encrypt", "db-02")]


@pytest.mark.parametrize("other", [kit_details(role="target"), None])
def test_encrypt_is_rejected_if_node_is_outdated_or_unreachable(
    agent: FakeAgent, client: AgentClient, monkeypatch: pytest.MonkeyPatch, other: AnswerReport | None
) -> None:
    """The encrypted source would reject a node of an older version, and an unreachable node may run such a
    version.
    """
    monkeypatch.setattr(kit_queries, "QUERY_TIMEOUT_S", 0.05)
    agent.details = {"db-01": source_details(**IN_SYNC, encrypted=False), "db-02": other}
    answer = client.ask_mirror(TAG, "encrypt", {})
    assert not answer.accepted
    assert answer.text.startswith("cannot enable encryption: the agent on db-02 is unreachable")
    assert not agent.commands


@pytest.mark.parametrize(
    ("seen", "verb", "body", "why"),
    [
        (HELD, "verify", {}, "is not in service on any node"),
        (HELD, "pause", {"node": "db-02"}, "first: kage start groupware --hierarchy"),
        (BOTH, "wipe", {"node": "db-02"}, f"kage mirror pause {TAG} db-02"),
        (ALONE, "create", {"node": "db-02"}, "the replica on db-01 is already in sync"),
        (OLDER, "force", {"node": "db-02", "lose_writes_of": ["db-02"]}, "--lose-writes-of db-01"),
        (OLDER, "force", {"node": "db-02", "lose_writes_of": []}, "db-01 may have writes that db-02 lacks"),
    ],
)
def test_unsafe_mirror_command_is_rejected_before_reaching_core(
    agent: FakeAgent, client: AgentClient, seen: StatusReport, verb: str, body: dict[str, Any], why: str
) -> None:
    agent.statuses = [seen]
    answer = client.ask_mirror(TAG, verb, body)
    assert not answer.accepted
    assert why in answer.text
    assert not agent.commands


@pytest.mark.parametrize(
    ("method", "target", "body", "status", "error"),
    [
        ("GET", "/v1/mirrors/fs-dir1", None, 404, 'no mirror has the tag "fs-dir1"'),
        ("GET", "/v1/mirrors/%FF", None, 404, "no mirror has the tag"),
        ("POST", f"/v1/mirrors/{TAG}", b"{}", 405, f"/v1/mirrors/{TAG} does not support the method POST"),
        (
            "GET",
            f"/v1/mirrors/{TAG}/pause",
            None,
            405,
            f"/v1/mirrors/{TAG}/pause does not support the method GET",
        ),
        ("POST", "/v1/mirrors/nothing/pause", b'{"node": "db-02"}', 404, 'no mirror has the tag "nothing"'),
        ("POST", f"/v1/mirrors/{TAG}/destroy", b"{}", 404, 'unknown mirror subcommand "destroy"'),
        ("POST", f"/v1/mirrors/{TAG}/details", b"{}", 404, 'unknown mirror subcommand "details"'),
        ("POST", f"/v1/mirrors/{TAG}/pause", None, 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/pause", b'{"node": "db-9"}', 400, f"{TAG} has no replica on a node"),
        ("POST", f"/v1/mirrors/{TAG}/pause", b'{"node": "db-02", "x": 1}', 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/verify", b'{"node": "db-02"}', 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/encrypt", b'{"node": "db-02"}', 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/throttle", b'{"bytes_per_s": -1}', 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/throttle", b'{"bytes_per_s": "50MB"}', 400, "invalid request body"),
        (
            "POST",
            f"/v1/mirrors/{TAG}/create",
            b'{"node": "db-02", "mkfs": "fat"}',
            400,
            "invalid request body",
        ),
        ("POST", f"/v1/mirrors/{TAG}/force", b'{"node": "db-02"}', 400, "invalid request body"),
        ("POST", f"/v1/mirrors/{TAG}/pause", b" " * 5_000, 413, "the request body is larger than 4096"),
    ],
)
def test_invalid_mirror_request_returns_error_without_reaching_core(
    agent: FakeAgent, socket_path: Path, method: str, target: str, body: bytes | None, status: int, error: str
) -> None:
    agent.statuses = [BOTH]
    answered, report = api_request(socket_path, method, target, body)
    assert answered == status
    assert set(report) == {"error", "hint"}
    assert report["error"].startswith(error)
    assert not agent.commands
