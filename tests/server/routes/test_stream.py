"""Tests for the server-sent event stream: change delivery, keep-alive beats, resumption and stalled
clients.
"""

import json
import socket
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.api.reports import StatusReport
from agent.api.reports.evidence import Evidence
from agent.health.health import with_health
from agent.server.routes import stream
from tests.api.example_reports import event, hierarchy, resources, status
from tests.api.fake_agent import FakeAgent, served
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import FIRST, balancer_details, with_balancer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

StreamEvent = tuple[str, int | None, Any]  # The event type, ID and data.
ON_DB_02 = status(hierarchy("db-02", ("stopped", "running"), tree=resources("OSU", "ISP")))


def open_stream(path: Path, headers: str = "") -> socket.socket:
    """Request the stream and return the connected socket. HTTP/1.0 avoids chunked transfer encoding."""
    reader = socket.socket(socket.AF_UNIX)
    reader.settimeout(10)
    reader.connect(str(path))
    reader.sendall(f"GET /v1/stream HTTP/1.0\r\nHost: agent\r\n{headers}\r\n".encode())
    return reader


def read_events(reader: socket.socket) -> Iterator[StreamEvent]:
    """Yield the server-sent events from `reader` until the stream ends."""
    with reader, reader.makefile("rb") as lines:
        assert b" 200 " in lines.readline()
        head = list(iter(lines.readline, b"\r\n"))
        assert b"content-type: text/event-stream; charset=utf-8\r\n" in head
        fields = dict[str, str]()
        for line in lines:
            name, _, value = line.decode().rstrip("\n").partition(": ")
            if name:
                fields[name] = value
            else:
                number = int(fields["id"]) if "id" in fields else None
                yield fields["event"], number, json.loads(fields["data"])
                fields.clear()


def test_stream_sends_status_and_then_every_change(agent: FakeAgent, socket_path: Path) -> None:
    story = read_events(open_stream(socket_path))
    assert next(story) == ("status", None, msgspec.to_builtins(with_health(status(), Evidence())))
    agent.stored_events.append(event(7))
    agent.statuses = [ON_DB_02]
    changes = [next(story) for _ in range(4)]
    assert ("status", None, msgspec.to_builtins(with_health(ON_DB_02, Evidence()))) in changes
    assert ("event", 7, msgspec.to_builtins(event(7))) in changes


def test_stream_does_not_rebuild_unchanged_status(agent: FakeAgent, socket_path: Path) -> None:
    made, make = list[float](), agent.status

    def counted(**_options: bool) -> StatusReport:
        made.append(time.monotonic())
        return make()

    agent.status = counted  # type: ignore[method-assign]
    story = read_events(open_stream(socket_path))
    assert [next(story)[0] for _ in range(4)] == ["status", "beat", "beat", "beat"]
    assert len(made) == 1


def test_idle_stream_sends_beat_every_second(agent: FakeAgent, socket_path: Path) -> None:
    began = time.monotonic()
    story = read_events(open_stream(socket_path))
    kinds = [next(story)[0] for _ in range(4)]
    assert kinds == ["status", "beat", "beat", "beat"]
    assert 1.9 <= time.monotonic() - began <= 8  # The first beat is sent immediately.


def test_stream_resumes_after_last_event_id(agent: FakeAgent, socket_path: Path) -> None:
    agent.stored_events = [event(number) for number in range(1, 6)]
    story = read_events(open_stream(socket_path, "Last-Event-ID: 3\r\n"))
    assert [next(story)[1] for _ in range(3)] == [None, 4, 5]


@pytest.mark.parametrize("last", ["x", "-1", "9" * 30, "\u0663"])
def test_invalid_last_event_id_returns_400(agent: FakeAgent, socket_path: Path, last: str) -> None:
    with open_stream(socket_path, f"Last-Event-ID: {last}\r\n") as reader:
        assert b" 400 " in reader.recv(100)


def test_stalled_stream_client_is_disconnected(
    agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stream, "SEND_TIMEOUT_S", 0.2)
    monkeypatch.setattr(stream, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(stream, "REFRESH_INTERVAL_S", 0.0)
    reader = open_stream(socket_path)
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    wait_until(lambda: "disconnected a client" in caplog.text)
    assert len(list(read_events(reader))) > 1  # The buffered events arrive, and then the stream ends.


def test_stream_ends_when_agent_stops(socket_path: Path) -> None:
    with served(FakeAgent(), socket_path):
        story = read_events(open_stream(socket_path))
        next(story)
    assert all(kind == "beat" for kind, _, _ in story)


def test_stream_reports_backend_outage_without_any_status_change(
    agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "EVIDENCE_INTERVAL_S", 0.05)
    agent.statuses, agent.details["db-01"] = [with_balancer(status())], kit_details(**balancer_details())
    states = (
        data["health"]["state"] for kind, _, data in read_events(open_stream(socket_path)) if kind == "status"
    )
    assert "healthy" in islice(states, 3)
    agent.details["db-01"] = kit_details(pool="shop", members=[{"name": FIRST, "state": "down"}])
    assert "down" in islice(states, 3)


def test_stream_reports_unknown_health_and_beats_while_load_balancer_hangs(
    agent: FakeAgent, socket_path: Path
) -> None:
    agent.statuses, agent.details["db-01"] = [with_balancer(status())], None
    story = read_events(open_stream(socket_path))
    assert next(story)[2]["health"]["state"] == "unknown"
    assert next(story)[0] == "beat"
