"""Tests that the releases' documents and peer RPC messages decode without loss and keep their schemas.

The tests compare encoded forms, so renaming a class passes and renaming a serialized field fails.
"""

from __future__ import annotations

import json
import zlib
from typing import Any

import msgspec
import pytest

from agent.api.reports import DrillReport
from agent.arbiters.cluster_identity import Fingerprints
from agent.arbiters.contract import Record
from agent.comm.codec import (
    UnreadableMessage,
    decode_heartbeat,
    decode_message,
    encode_heartbeat,
    encode_message,
)
from agent.core.effects import DurableState
from agent.core.ids import NodeId
from agent.core.messages import Register, RpcRequest, RpcResponse
from agent.core.state import NodeState
from agent.pools.reports import Order, PoolShown
from agent.reconfig import apply, joint_restart
from agent.reconfig.active import SavedConfig
from agent.reconfig.history import PendingVersion, Version
from agent.runtime import notice_replication, readiness, result
from agent.services import approvals, drill_store, drills, explain, what_if
from agent.services.pools import messages
from agent.services.pools.hooks import HookRecord
from agent.storage.notice_log import LoggedNotice, decode_notice, encode_notice
from recovery_kits.haproxy.discovery import DiscoveredBackend
from recovery_kits.haproxy.runtime_state import Drain, Placement, RuleOverride
from tests.released.checkout import LATER_RELEASES, recorded
from tests.released.offered import breaking_changes
from tests.released.plain import missing
from tests.released.schema import schema

pytestmark = pytest.mark.parametrize("commit", LATER_RELEASES)


class _DecodedState(what_if._StateResponse, frozen=True):
    """The response of the topic "state", whose last field the planner decodes in a second step."""

    state: NodeState


# The current type of each recorded format. The keys never change.
TYPES: dict[str, Any] = {
    "state.db": DurableState,
    "events.jsonl": LoggedNotice,
    "configurations.json": list[Version],
    "waiting.json": PendingVersion,
    "accepted.json": SavedConfig,
    "pools.json": messages.DesiredState,
    "errand-POOL.json": HookRecord,
    "drills/NAME.json": DrillReport,
    "left running": tuple[Register, ...],
    "arbiter record": Record,
    "arbiter marks": Fingerprints,
    "haproxy members": dict[str, DiscoveredBackend],
    "haproxy drains": dict[str, Drain],
    "haproxy rules": dict[str, RuleOverride],
    "haproxy placed": dict[str, Placement],
    "configuration request": apply.ConfigRequest,
    "configuration response": apply.ConfigResponse,
    "drill request": drills._DrillRequest,
    "events request": notice_replication._NoticesRequest,
    "events response": notice_replication._NoticesResponse,
    "explain response": explain.Explanation,
    "pool-agree request": messages.DesiredState,
    "pool-agree response": messages.ReplicationResponse,
    "pool-order request": Order,
    "pool-order response": result._WireResult,
    "pool-report request": messages.WorkerReport,
    "pool-report response": messages.Assignment,
    "pool-show response": list[PoolShown],
    "readiness response": list[readiness.StandbyCheck],
    "relied-on request": str,
    "relied-on response": list[readiness._Fingerprint],
    "state response": _DecodedState,
    "task-answer request": approvals.Decision,
    "task-answer response": result._WireResult,
    "tasks response": list[approvals.Task],
}
METHODS = {
    method.topic: method
    for method in (
        apply.CONFIGURATION, joint_restart.NEED, joint_restart.STOP, drill_store.REPORTS, drills.DRILL,
        explain.EXPLAIN, notice_replication.EVENTS, what_if.STATE, readiness.CHECK_READINESS,
        readiness.GET_FINGERPRINTS, approvals.ANSWER, approvals.LIST, messages.AGREE, messages.ORDER,
        messages.REPORT, messages.SHOW,
    )
}  # fmt: skip

# The JSON fields that were added since the last release, by topic. Earlier releases ignore them.
ADDED_FIELDS = {
    "pool-agree": {"maintenance", "waited_ms"},
    "pool-order": {"why", "vacate"},
    "pool-report": {"vacates", "maintenance"},
    "pool-show": {"drain", "in_maintenance", "maintenance"},
}


def without_additions(topic: str, body: bytes) -> bytes:
    """Return an encoded request or response without the topic's `ADDED_FIELDS`."""
    if not body or topic not in ADDED_FIELDS:
        return body
    added = ADDED_FIELDS[topic]
    return msgspec.json.encode(
        json.loads(body, object_hook=lambda fields: {key: fields[key] for key in fields if key not in added})
    )


def losses(document: bytes, hint: Any) -> list[str]:
    """Decode a document, encode it again, and list what was lost or changed."""
    encoded = msgspec.json.encode(msgspec.json.decode(document, type=hint))
    return missing(json.loads(encoded), json.loads(document))


def bodies(commit: str) -> dict[str, bytes]:
    """Decode the recorded calls, and return their bodies under names such as "tasks response"."""
    found = {}
    for topic, call in recorded(commit, "rpc.json")["calls"].items():
        (_, request), (_, response) = (
            decode_message(bytes.fromhex(call[part])) for part in ("request", "response")
        )
        assert isinstance(request, RpcRequest)
        assert isinstance(response, RpcResponse)
        assert (request.topic, request.number) == (topic, response.number)
        assert response.body is not None
        found |= {f"{topic} request": request.body, f"{topic} response": response.body}
    return found


def test_every_recorded_format_has_a_current_type(commit: str) -> None:
    assert set(recorded(commit, "formats.json")) <= set(TYPES)


@pytest.mark.parametrize("name", TYPES)
def test_format_keeps_its_schema_and_decodes_without_loss(commit: str, name: str) -> None:
    recording = recorded(commit, "formats.json")[name]
    assert list(breaking_changes(schema(TYPES[name]), recording["schema"])) == []
    assert losses(recording["sample"].encode(), TYPES[name]) == []


def test_rpc_topics_keep_their_names(commit: str) -> None:
    assert set(recorded(commit, "rpc.json")["calls"]) <= set(METHODS)


@pytest.mark.parametrize("topic", METHODS)
def test_rpc_method_reproduces_recorded_bytes(commit: str, topic: str) -> None:
    method, found = METHODS[topic], bodies(commit)
    for codec, body in (
        (method.request, found[f"{topic} request"]),
        (method.response, found[f"{topic} response"]),
    ):
        assert without_additions(topic, codec.encode(codec.decode(body))) == body


def test_worker_poll_shares_the_topic_of_worker_reports(commit: str) -> None:
    report = bodies(commit)["pool-report request"]
    assert (messages.POLL.topic, messages.POLL.request.encode(None)) == ("pool-report", b"")
    encoded = messages.POLL.response.encode(messages.POLL.response.decode(report))
    assert without_additions("pool-report", encoded) == report


def test_json_rpc_bodies_decode_without_loss(commit: str) -> None:
    for name, body in bodies(commit).items():
        if name in TYPES and name != "state response":
            assert losses(body, TYPES[name]) == [], name


def test_plan_snapshot_decodes_without_loss(commit: str) -> None:
    body = bodies(commit)["state response"]
    snapshot = what_if._decode_snapshot(NodeId("b"), what_if.STATE.response.decode(body))
    decoded = {"at": snapshot.at, "incarnation": snapshot.incarnation, "state": snapshot.state}
    assert missing(json.loads(msgspec.json.encode(decoded)), json.loads(zlib.decompress(body))) == []


def test_replicated_notices_decode_without_loss(commit: str) -> None:
    (notice,) = json.loads(bodies(commit)["events response"])["notices"]
    decoded = decode_notice(json.dumps(notice).encode())
    assert missing(json.loads(encode_notice(decoded)), notice) == []


def test_drill_reports_are_packed_as_in_the_release(commit: str) -> None:
    reports = zlib.decompress(bodies(commit)["drills response"])
    assert losses(reports, list[DrillReport]) == []


def test_joint_restart_responses_keep_their_bytes(commit: str) -> None:
    current = [joint_restart.NEED.response.encode(need).decode() for need in joint_restart.VoteNeed]
    assert current == recorded(commit, "rpc.json")["need-vote responses"]


def test_messages_with_every_field_decode_without_loss(commit: str) -> None:
    for encoded in map(bytes.fromhex, recorded(commit, "rpc.json")["messages"]):
        number, message = decode_message(encoded)
        assert not isinstance(message, UnreadableMessage)
        assert missing(*map(msgspec.msgpack.decode, (encode_message(number, message), encoded))) == []


def test_heartbeat_with_every_field_decodes_without_loss(commit: str) -> None:
    encoded = bytes.fromhex(recorded(commit, "rpc.json")["heartbeat"])
    then, now = map(msgspec.msgpack.decode, (encoded, encode_heartbeat(decode_heartbeat(encoded))))
    assert now[: len(then)] == then
