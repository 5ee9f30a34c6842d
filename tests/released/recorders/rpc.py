"""Record a request and a response of each peer RPC topic, and fully populated messages, in rpc.json."""

import json
import sys
import zlib
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

import agent
from agent.comm.codec import ChallengeEcho, HeartbeatFrame, KnownReport, encode_heartbeat, encode_message
from agent.comm.rpc import EMPTY, Method
from agent.core.messages import Command, Forward, Message, Report, RpcRequest, RpcResponse
from agent.reconfig.vote_need import VoteNeed
from agent.runtime import notice_replication
from agent.services.connections.flows import FLOWS, Flow, FlowUpdate
from agent.services.connections.replication import CONNECTIONS, Connection, Update
from agent.services.drills import store as drill_store
from agent.storage.notice_log import LoggedNotice, encode_notice
from tests.released.recorders.formats import FORMATS, encode_sample
from tests.released.samples import filled, samples

ROOT = Path(agent.__file__).parents[1]  # The source tree of the release that is recorded.


@cache
def methods() -> dict[str, Method[Any, Any]]:
    """Return every RPC method of the agent by topic. Of two that share a topic, the first is returned."""
    found = dict[str, Method[Any, Any]]()
    for path in sorted((ROOT / "agent").rglob("*.py")):
        if "= Method" in path.read_text():
            module = import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
            for value in vars(module).values():
                if isinstance(value, Method):
                    found.setdefault(value.topic, value)
    return found


def encode_body(name: str) -> bytes:
    """Encode the body of a request or response as its sender does."""
    topic, part = name.split()
    codec = getattr(methods().get(topic), part, None)
    if codec is EMPTY:
        return b""
    if name in (special := special_bodies()):
        return special[name]
    if name not in FORMATS:
        sys.exit(
            f'Add the type of "{name}" to FORMATS in tests/released/recorders/formats.py. If the body is not '
            "JSON, add a sample to special_bodies() in rpc.py instead."
        )
    return codec.encode(msgspec.json.decode(encode_sample(name), type=FORMATS[name]))


@cache
def special_bodies() -> dict[str, bytes]:
    """Return a sample of each body that is not just the JSON of a type in `FORMATS`."""
    notice = msgspec.Raw(encode_notice(msgspec.structs.replace(filled(LoggedNotice), later_kind="")))
    connection = Connection(bytes([10, 1, 0, 10]), 5432, bytes([10, 0, 3, 21]), 40_000)
    flow = Flow(6, *connection, bytes([10, 0, 6, 21]), 5433, 40_001)
    return {
        "connections request": CONNECTIONS.request.encode(Update("ip-vip", [connection], [connection], True)),
        "flows request": FLOWS.request.encode(FlowUpdate("lb-web", [flow], [flow], True)),
        "drill response": b"the reason for the refusal",
        "drill-undo response": b"the reason for the refusal",
        "drills response": drill_store.REPORTS.response.encode(
            [msgspec.Raw(encode_sample("drills/NAME.json"))]
        ),
        "events response": msgspec.json.encode(notice_replication._NoticesResponse(0.5, [notice], more=True)),
        "explain request": b"groupware",
        "need-vote request": b"db-02",
        "need-vote response": VoteNeed.NEEDS_IT.value,
        "reply-part response": b"a part of a reply",
        "state response": zlib.compress(encode_sample("state response"), level=1),
        "stop-with request": b"db-02",
    }


def encode_exchange(topic: str) -> dict[str, str]:
    """Encode the two messages of one call."""
    request = RpcRequest(number=7, topic=topic, body=encode_body(f"{topic} request"))
    response = RpcResponse(number=7, body=encode_body(f"{topic} response"))
    return {"request": encode_message(1, request).hex(), "response": encode_message(2, response).hex()}


def main(folder: Path) -> None:
    """Write rpc.json."""
    forwards = [replace(filled(Forward), command=command) for command in samples(Command)]
    messages = [filled(Report), *samples(Message), *forwards, RpcResponse(number=7, body=None)]
    heartbeat = HeartbeatFrame(
        sequence=1,
        challenge=b"\2" * 8,
        echoes=(ChallengeEcho(b"\3" * 8, 250),),
        leaving=True,
        version="0.1.0",
        config_digest="d1",
        known=KnownReport(99, 12),
        revision=4,
        opens=2,
        vocabulary=3,
        runs_ms=2_100,
    )
    recording = {
        "calls": {topic: encode_exchange(topic) for topic in sorted(methods())},
        "need-vote responses": [need.value.decode() for need in VoteNeed],
        "messages": [encode_message(3, message).hex() for message in messages],
        "heartbeat": encode_heartbeat(heartbeat).hex(),
    }
    (folder / "rpc.json").write_text(json.dumps(recording, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
