"""Tests for `AgentClient` against a working agent, a missing or overloaded agent, and servers that are not
agents.
"""

import contextlib
import json
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from agent.api.client import AgentClient
from agent.api.errors import ApiError, Unreachable
from agent.api.reports import AnswerReport
from agent.api.transport.listener import MAX_CONNECTIONS
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import BringInService, Confirm, Recover, TakeOutOfService
from agent.health.verdict import with_verdicts
from agent.system.files.instance_lock import lock_directories, mark_restarting
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent


def test_client_returns_reports_unchanged(agent: FakeAgent, socket_path: Path) -> None:
    client = AgentClient(socket_path)
    agent.stored_events = [event(1), event(2)]
    assert client.status() == with_verdicts(agent.status())
    assert client.events(10) == agent.stored_events
    assert client.events(10, after=1) == [event(2)]
    assert client.timelines(3) == []
    assert client.config() == agent.config()


def test_misspelt_override_is_rejected(agent: FakeAgent, socket_path: Path) -> None:
    with pytest.raises(ApiError, match='"detach" is not an override'):
        AgentClient(socket_path).apply_config("", dry_run=False, allow=["use-outdated-mirror", "detach"])
    assert not agent.applied


def test_client_commands_reach_agent(agent: FakeAgent, socket_path: Path) -> None:
    client, groupware = AgentClient(socket_path), HierarchyId("groupware")
    assert client.bring_in_service("groupware", "db-02") == AnswerReport(accepted=True, text="begun")
    client.bring_in_service("groupware")
    client.take_out_of_service("ip-vip")
    client.recover("cyde_5_0")
    client.confirm("ip-vip", take=False)
    assert agent.commands == [
        BringInService(hierarchy=groupware, node=NodeId("db-02")),
        BringInService(hierarchy=groupware),
        TakeOutOfService(hierarchy=groupware),
        Recover(hierarchy=groupware, tag=Tag("cyde_5_0")),
        Confirm(hierarchy=groupware, take=False),
    ]


def test_client_sends_invoking_user_to_agent(
    agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "m.sato")
    AgentClient(socket_path).bring_in_service("groupware")
    monkeypatch.delenv("SUDO_USER")
    AgentClient(socket_path).bring_in_service("groupware")
    assert agent.callers == ["m.sato", "root"]


def test_rejection_is_returned_instead_of_raised(agent: FakeAgent, socket_path: Path) -> None:
    agent.response = AnswerReport(accepted=False, text="db-02 is lost")
    report = AgentClient(socket_path).reload_config()
    assert (report.accepted, report.text, report.outcome) == (False, "db-02 is lost", "rejected")


def test_api_error_carries_text_and_hint_from_agent(agent: FakeAgent, socket_path: Path) -> None:
    with pytest.raises(ApiError) as caught:
        AgentClient(socket_path).take_out_of_service("no/such name?")
    assert not isinstance(caught.value, Unreachable)
    assert caught.value.text == 'no hierarchy or resource is named "no/such name?"'
    assert caught.value.hint == "run `kage status` to list the hierarchies and resource tags"


def test_missing_agent_error_explains_how_to_start_it(socket_path: Path) -> None:
    with pytest.raises(Unreachable) as caught:
        AgentClient(socket_path).status()
    assert caught.value.text == f"no agent is listening on {socket_path}"
    assert caught.value.hint == (
        "start the agent with `systemctl start kagemusha`; if that fails, run `kage logs` and `kage check`"
    )


def test_restarting_agent_error_does_not_suggest_systemctl(socket_path: Path) -> None:
    mark_restarting(socket_path.parent)
    with pytest.raises(Unreachable, match="is restarting to load a new configuration") as caught:
        AgentClient(socket_path).status()
    assert "systemctl" not in caught.value.hint
    os.utime(socket_path.parent / "restarts", (0, 0))
    with pytest.raises(Unreachable, match="no agent is listening on"):
        AgentClient(socket_path).status()


def test_stale_socket_is_reported_as_missing_agent(socket_path: Path) -> None:
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(str(socket_path))
    dead.close()
    with pytest.raises(Unreachable, match="no agent is listening on"):
        AgentClient(socket_path).status()


def test_overlong_socket_path_raises_unreachable(tmp_path: Path) -> None:
    with pytest.raises(Unreachable, match=r"cannot connect to .*AF_UNIX path too long"):
        AgentClient(tmp_path / ("x" * 120)).status()


def test_permission_error_suggests_sudo(agent: FakeAgent, socket_path: Path) -> None:
    socket_path.chmod(0)
    with as_nobody(), pytest.raises(Unreachable) as caught:
        AgentClient(socket_path).status()
    assert caught.value.text == f"cannot connect to the agent at {socket_path}: permission denied"
    assert caught.value.hint == "use sudo"


@contextlib.contextmanager
def as_nobody() -> Iterator[None]:
    """Drop root privileges for the duration of the block, because root can open any socket."""
    before = os.geteuid()
    if before == 0:
        os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(before)


@contextlib.contextmanager
def canned_server(path: Path, answer: bytes | None) -> Iterator[None]:
    """Run a server that replies to one connection with the bytes `answer`, or never replies if `answer` is
    None.
    """
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()
    done = threading.Event()

    def answer_one() -> None:
        connection, _ = listener.accept()
        with connection, contextlib.suppress(OSError):
            connection.recv(65_536)
            if answer is None:
                done.wait(10)
            else:
                connection.sendall(answer)

    thread = threading.Thread(target=answer_one)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(10)
        listener.close()


def http_response(body: bytes, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


@pytest.mark.parametrize(
    "answer",
    [
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"\x00\xff" * 5_000,
        http_response(b"<html>"),
        http_response(b'{"cluster": "\xff"}'),
        http_response(b"{}"),
        http_response(b"[]"),
        http_response(b'{"accepted": tru'),
        http_response(b"Bad Gateway", "502 Bad Gateway"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 20000000\r\n\r\n" + b" " * 17_000_000,
        b"HTTP/1.1 200 OK\r\nContent-Length: 50\r\n\r\n{",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * 100_000 + b"\r\n\r\n",
    ],
)
def test_malformed_response_is_reported_as_protocol_error(socket_path: Path, answer: bytes) -> None:
    with (
        canned_server(socket_path, answer),
        pytest.raises(Unreachable, match="this version of kage cannot read"),
    ):
        AgentClient(socket_path, timeout_s=10).status()


def test_overloaded_agent_is_reported_with_retry_hint(agent: FakeAgent, socket_path: Path) -> None:
    with contextlib.ExitStack() as others:
        for _ in range(MAX_CONNECTIONS):
            other = others.enter_context(socket.socket(socket.AF_UNIX))
            other.connect(str(socket_path))
        with pytest.raises(Unreachable, match="has too many open requests") as caught:
            AgentClient(socket_path).take_out_of_service("groupware")
    assert caught.value.hint.startswith("try again in a moment")
    assert not agent.commands


def test_connection_closed_without_response_raises_unreachable(socket_path: Path) -> None:
    with canned_server(socket_path, b""), pytest.raises(Unreachable, match="closed the connection"):
        AgentClient(socket_path).status()


def test_rejection_during_upload_reports_reason(socket_path: Path) -> None:
    refused = http_response(b'{"error": "may not", "hint": "ask"}', "403 Forbidden")
    with canned_server(socket_path, refused), pytest.raises(ApiError, match="may not") as caught:
        AgentClient(socket_path).apply_config("x" * 1_000_000, dry_run=True)
    assert not isinstance(caught.value, Unreachable)


def test_request_times_out_without_response(socket_path: Path) -> None:
    with canned_server(socket_path, None), pytest.raises(Unreachable, match=r"did not respond within 0\.1 s"):
        AgentClient(socket_path, timeout_s=0.1).status()


def test_client_ignores_unknown_fields_from_newer_agent(
    agent: FakeAgent, socket_path: Path, tmp_path: Path
) -> None:
    newer = msgspec.to_builtins(agent.status())
    newer["mirror_lag_bytes"] = 7
    newer["nodes"][0]["zone"] = "a"
    other = tmp_path / "newer.sock"
    with canned_server(other, http_response(json.dumps(newer).encode())):
        assert AgentClient(other).status() == agent.status()


def test_starting_agent_is_distinguished_from_missing_agent(tmp_path: Path) -> None:
    client = AgentClient(tmp_path / "agent.sock")
    with lock_directories([tmp_path]), pytest.raises(Unreachable, match="does not accept requests yet"):
        client.status()
    with pytest.raises(Unreachable, match="no agent is listening on"):
        client.status()


def test_response_without_length_is_read_to_its_end(socket_path: Path) -> None:
    with canned_server(socket_path, b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n[]"):
        assert AgentClient(socket_path).events(1) == []


def test_token_with_line_break_is_not_sent(socket_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KAGE_RIGHT", "token\r\nFrom: another")
    with pytest.raises(ApiError, match="HTTP does not allow"):
        AgentClient(socket_path).status()
