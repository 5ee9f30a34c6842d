"""Record a request and a response of each peer RPC topic, and fully populated messages, in rpc.json."""

from __future__ import annotations

import json
import sys
import zlib
from dataclasses import replace
from pathlib import Path

import msgspec
from agent.runtime.noticelog import LoggedNotice, encode_notice
from agent.runtime.pools import wire

from agent.comm.codec import Echoed, HeartbeatFrame, Known, encode_heartbeat, encode_letter
from agent.core.messages import Command, Forward, Message, Question, Report, Told
from agent.runtime import (
    applying,
    company,
    drillbook,
    drilling,
    explaining,
    history,
    planning,
    readiness,
    tasks,
)
from tests.released.recorders.formats import FORMATS, encode_sample
from tests.released.samples import filled, samples

TOPICS = (
    applying.TOPIC, company.NEED, company.STOP, drillbook.TOPIC, drilling.TOPIC, explaining.TOPIC,
    history.TOPIC, planning.TOPIC, readiness.LOOKED, readiness.RELIED_ON, tasks.ANSWER_TOPIC,
    tasks.LIST_TOPIC, wire.AGREE, wire.ORDER, wire.REPORT, wire.SHOW,
)  # fmt: skip


def encode_body(name: str) -> bytes:
    """Encode the body of a request or response as its sender does."""
    match name:
        case "explain request":
            return b"groupware"
        case "need-vote request" | "stop-with request":
            return b"db-02"
        case "need-vote response":
            return company.NEEDS_IT
        case "drill response":
            return b"the reason for the refusal"
        case "drills response":
            return drillbook._packed([msgspec.Raw(encode_sample("drills/NAME.json"))])
        case "state response":
            return zlib.compress(encode_sample(name), level=1)
        case "events response":
            notices = [
                msgspec.Raw(encode_notice(msgspec.structs.replace(filled(LoggedNotice), later_kind="")))
            ]
            return msgspec.json.encode(history._News(0.5, notices, more=True))
        case "drills request" | "pool-show request" | "readiness request" | "state request" | "tasks request":
            return b""
        case "stop-with response":
            return b""
        case _:
            assert name in FORMATS, f"add {name} to the recorded formats"
            return encode_sample(name)


def encode_exchange(topic: str) -> dict[str, str]:
    """Encode the two messages of one call."""
    request = Question(number=7, topic=topic, body=encode_body(f"{topic} request"))
    response = Told(number=7, body=encode_body(f"{topic} response"))
    return {"request": encode_letter(1, request).hex(), "response": encode_letter(2, response).hex()}


def main(folder: Path) -> None:
    """Write rpc.json."""
    forwards = [replace(filled(Forward), command=command) for command in samples(Command)]
    messages = [filled(Report), *samples(Message), *forwards, Told(number=7, body=None)]
    heartbeat = HeartbeatFrame(
        sequence=1, challenge=b"\2" * 8, echoes=(Echoed(b"\3" * 8, 250),), leaving=True, version="0.1.0",
        config_digest="d1", known=Known(99, 12), revision=4, opens=2, vocabulary=3, runs_ms=2_100,
    )  # fmt: skip
    recording = {
        "calls": {topic: encode_exchange(topic) for topic in sorted(TOPICS)},
        "need-vote responses": [
            body.decode() for body in (company.SPARES_IT, company.NEEDS_IT, company.CANT_STOP)
        ],
        "messages": [encode_letter(3, message).hex() for message in messages],
        "heartbeat": encode_heartbeat(heartbeat).hex(),
    }
    (folder / "rpc.json").write_text(json.dumps(recording, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
