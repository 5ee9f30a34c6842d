"""Tests for the agent's HTTP server on its Unix socket: routes, input validation, errors and shutdown."""

import asyncio
import json
import signal
import socket
import stat
import threading
from pathlib import Path

import msgspec
import pytest
from msgspec import structs

from agent.api.reports import AnswerReport, AuthorityView, StatusReport
from agent.api.transport import listener
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService, Confirm, Recover, TakeOutOfService
from agent.health.verdict import with_verdicts
from agent.server import main as server
from agent.server.routes import cluster, config
from tests.api.example_reports import event, hierarchy, status
from tests.api.fake_agent import FakeAgent, served, wait_until_listening
from tests.server.http_requests import api_request


def test_reports_are_served_unchanged(agent: FakeAgent, socket_path: Path) -> None:
    agent.stored_events = [event(1), event(2)]
    for target, report in (
        ("/v1/status", with_verdicts(agent.status())),
        ("/v1/config", agent.config()),
        ("/v1/events", agent.stored_events),
        ("/v1/timelines", []),
    ):
        assert api_request(socket_path, "GET", target) == (200, msgspec.to_builtins(report))


def test_events_route_supports_limit_and_after(agent: FakeAgent, socket_path: Path) -> None:
    agent.stored_events = [event(number) for number in range(1, 11)]
    _, newest = api_request(socket_path, "GET", "/v1/events?limit=2")
    _, following = api_request(socket_path, "GET", "/v1/events?limit=2&after=3")
    assert [each["id"] for each in newest] == [9, 10]
    assert [each["id"] for each in following] == [4, 5]


@pytest.mark.parametrize(
    ("target", "body", "command"),
    [
        (
            "/v1/hierarchies/groupware/in-service",
            b'{"node": "db-02"}',
            BringInService(hierarchy=HierarchyId("groupware"), node=NodeId("db-02")),
        ),
        (
            "/v1/hierarchies/groupware/in-service",
            b'{"node": null}',
            BringInService(hierarchy=HierarchyId("groupware")),
        ),
        ("/v1/hierarchies/ip-vip/in-service", None, BringInService(hierarchy=HierarchyId("groupware"))),
        (
            "/v1/hierarchies/groupware/out-of-service",
            None,
            TakeOutOfService(hierarchy=HierarchyId("groupware")),
        ),
        (
            "/v1/hierarchies/groupware/confirm",
            b'{"take": true}',
            Confirm(hierarchy=HierarchyId("groupware"), take=True),
        ),
        (
            "/v1/hierarchies/ip-vip/confirm",
            b'{"take": false}',
            Confirm(hierarchy=HierarchyId("groupware"), take=False),
        ),
        (
            "/v1/resources/cyde_5_0/recover",
            None,
            Recover(hierarchy=HierarchyId("groupware"), tag=Tag("cyde_5_0")),
        ),
        (
            "/v1/resources/cyde_5_0/stop",
            b'{"above": true}',
            AskKit(
                hierarchy=HierarchyId("groupware"),
                tag=Tag("cyde_5_0"),
                node=None,
                verb="stop",
                arguments=(("above", "yes"),),
            ),
        ),
    ],
)
def test_post_request_is_forwarded_as_core_command(
    agent: FakeAgent, socket_path: Path, target: str, body: bytes | None, command: object
) -> None:
    assert api_request(socket_path, "POST", target, body) == (200, {"accepted": True, "text": "begun"})
    assert agent.commands == [command]


@pytest.mark.parametrize("body", [b"null", b"stop it", b"[1]", b"\xff"])
def test_out_of_service_ignores_invalid_body_like_first_release(
    agent: FakeAgent, socket_path: Path, body: bytes
) -> None:
    assert api_request(socket_path, "POST", "/v1/hierarchies/groupware/out-of-service", body)[0] == 200
    assert agent.commands == [TakeOutOfService(hierarchy=HierarchyId("groupware"))]


@pytest.mark.parametrize(
    ("owner", "authority", "later"),
    [("db-01", None, 0), (None, None, 1), (None, AuthorityView(standing="none", left_ms=None, votes={}), 0)],
)
def test_cluster_wide_stop_records_term_of_stopped_hierarchy(
    agent: FakeAgent, socket_path: Path, owner: str | None, authority: AuthorityView | None, later: int
) -> None:
    agent.statuses = [status(structs.replace(hierarchy(owner), authority=authority))]
    target = "/v1/hierarchies/groupware/out-of-service"
    assert api_request(socket_path, "POST", target, b'{"with_all": true}')[0] == 200
    assert [each.term for each in agent.orders] == [hierarchy().term + later]


def test_rejection_returns_409_with_reason(agent: FakeAgent, socket_path: Path) -> None:
    agent.response = AnswerReport(accepted=False, text="db-02 is lost")
    for target in ("/v1/hierarchies/groupware/in-service", "/v1/config/reload"):
        code, body = api_request(socket_path, "POST", target)
        assert (code, body["accepted"], body["text"]) == (409, False, "db-02 is lost")


@pytest.mark.parametrize(
    ("method", "target", "body", "status", "error"),
    [
        ("GET", "/v1/nothing", None, 404, "/v1/nothing: Not Found"),
        ("GET", "/", None, 404, "/: Not Found"),
        ("POST", "/v1/status", None, 405, "/v1/status does not support the method POST"),
        ("GET", "/v1/config/reload", None, 405, "/v1/config/reload does not support the method GET"),
        (
            "GET",
            "/v1/events?limit=0",
            None,
            400,
            'invalid query parameter limit: "0" is not an integer from 1 to 1000',
        ),
        ("GET", "/v1/events?limit=ten", None, 400, 'invalid query parameter limit: "ten" is not'),
        ("GET", "/v1/events?limit=%C2%B2", None, 400, 'invalid query parameter limit: "²" is not'),
        ("GET", "/v1/events?limit=", None, 400, 'invalid query parameter limit: "" is not'),
        ("GET", f"/v1/events?after={'9' * 500}", None, 400, 'invalid query parameter after: "999'),
        ("GET", "/v1/events?after=-1", None, 400, 'invalid query parameter after: "-1" is not'),
        ("GET", "/v1/timelines?limit=1e3", None, 400, 'invalid query parameter limit: "1e3" is not'),
        ("POST", "/v1/hierarchies/mail/in-service", None, 404, 'no hierarchy or resource is named "mail"'),
        (
            "POST",
            "/v1/hierarchies/mail/out-of-service",
            None,
            404,
            'no hierarchy or resource is named "mail"',
        ),
        ("POST", "/v1/hierarchies/%FF%00/out-of-service", None, 404, "no hierarchy or resource is named"),
        ("POST", "/v1/resources/groupware/recover", None, 404, 'no resource has the tag "groupware"'),
        ("POST", "/v1/hierarchies/groupware/in-service", b"{", 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/in-service", b"\xff\xfe", 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/in-service", b"[]", 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/in-service", b'{"node": 2}', 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/in-service", b'{"nod": "db-02"}', 400, "invalid request body"),
        (
            "POST",
            "/v1/hierarchies/groupware/in-service",
            b'{"node": "db-9"}',
            400,
            "groupware is not configured to run on",
        ),
        (
            "POST",
            "/v1/hierarchies/mail/confirm",
            b'{"take": true}',
            404,
            'no hierarchy or resource is named "mail"',
        ),
        ("POST", "/v1/hierarchies/groupware/confirm", None, 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/confirm", b'{"take": "yes"}', 400, "invalid request body"),
        ("POST", "/v1/hierarchies/groupware/confirm", b'{"take": null}', 400, "invalid request body"),
        ("POST", "/v1/plan", None, 400, "invalid request body"),
        ("POST", "/v1/plan", b'{"event": "fire", "name": "db-01"}', 400, "invalid request body"),
        ("POST", "/v1/plan", b'{"event": "node-lost", "name": "x"}', 404, 'no node is named "x"'),
        ("POST", "/v1/plan", b'{"event": "path-lost", "name": "x"}', 404, 'no comm path is named "x"'),
        ("POST", "/v1/plan", b'{"event": "resource-failed", "name": "x"}', 404, "no resource has the tag"),
        (
            "POST",
            "/v1/plan",
            b'{"event": "in-service", "name": "x"}',
            404,
            'no hierarchy or resource is named "x"',
        ),
        (
            "POST",
            "/v1/hierarchies/groupware/in-service",
            b" " * 5_000,
            413,
            "the request body is larger than 4096",
        ),
    ],
)
def test_invalid_request_returns_error_without_reaching_core(
    agent: FakeAgent, socket_path: Path, method: str, target: str, body: bytes | None, status: int, error: str
) -> None:
    answered, report = api_request(socket_path, method, target, body)
    assert answered == status
    assert set(report) == {"error", "hint"}
    assert report["error"].startswith(error)
    assert not agent.commands
    assert not agent.calls


def test_plan_route_returns_plan_or_failure_reason(agent: FakeAgent, socket_path: Path) -> None:
    wanted = b'{"event": "in-service", "name": "ip-vip", "node": "db-02"}'
    status, report = api_request(socket_path, "POST", "/v1/plan", wanted)
    assert (status, report["name"], report["hierarchies"][0]["out_ms"]) == (200, "groupware", 400)
    agent.plan_error = "the state of db-02 is unknown: no response within 2 s"
    assert api_request(socket_path, "POST", "/v1/plan", wanted)[1]["error"] == agent.plan_error
    assert not agent.commands


def test_internal_error_returns_json_500_and_server_continues(agent: FakeAgent, socket_path: Path) -> None:
    agent.status_error = ValueError("a secret detail")
    status, report = api_request(socket_path, "GET", "/v1/status")
    assert status == 500
    assert "secret" not in json.dumps(report)
    agent.status_error = None
    assert api_request(socket_path, "GET", "/v1/status")[0] == 200


def test_hung_agent_returns_504(agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cluster.REQUEST_TIMEOUT_S > listener.SHUTDOWN_TIMEOUT_S
    monkeypatch.setattr(cluster, "REQUEST_TIMEOUT_S", 0.05)
    agent.hangs = True
    status, report = api_request(socket_path, "POST", "/v1/hierarchies/groupware/out-of-service")
    assert (status, report["hint"]) == (504, "run `kage status` to see the result")


def test_oversized_chunked_body_returns_413(agent: FakeAgent, socket_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(10)
        connection.connect(str(socket_path))
        connection.sendall(b"POST /v1/hierarchies/groupware/in-service HTTP/1.1\r\nHost: x\r\n")
        connection.sendall(b"Transfer-Encoding: chunked\r\n\r\n" + b"400\r\n" + b" " * 1024 + b"\r\n")
        for _ in range(4):
            connection.sendall(b"400\r\n" + b" " * 1024 + b"\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 413")
    assert not agent.commands


def test_truncated_body_is_not_logged_as_error(
    agent: FakeAgent, socket_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(socket_path))
        connection.sendall(
            b"POST /v1/hierarchies/groupware/in-service HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{"
        )
    assert api_request(socket_path, "GET", "/v1/status")[0] == 200
    assert not caplog.records
    assert not agent.commands


def test_non_http_input_returns_400_and_server_continues(agent: FakeAgent, socket_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(10)
        connection.connect(str(socket_path))
        connection.sendall(bytes(range(256)) * 8 + b"\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 400")
    assert api_request(socket_path, "GET", "/v1/status")[0] == 200


def test_socket_is_accessible_only_to_its_owner(agent: FakeAgent, socket_path: Path) -> None:
    assert stat.filemode(socket_path.stat().st_mode) == "srw-------"


def test_server_replaces_stale_socket_and_removes_own_on_exit(socket_path: Path) -> None:
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(str(socket_path))
    dead.close()
    with served(FakeAgent(), socket_path):
        assert api_request(socket_path, "GET", "/v1/status")[0] == 200
    assert not socket_path.exists()


def test_server_does_not_replace_socket_of_running_agent(agent: FakeAgent, socket_path: Path) -> None:
    with pytest.raises(OSError, match="another agent is already listening"):
        asyncio.run(server.serve(FakeAgent(), socket_path))
    assert api_request(socket_path, "GET", "/v1/status")[0] == 200


def test_server_does_not_replace_regular_file(socket_path: Path) -> None:
    socket_path.write_text("precious")
    with pytest.raises(FileExistsError):
        asyncio.run(server.serve(FakeAgent(), socket_path))
    assert socket_path.read_text() == "precious"


def test_shutdown_returns_504_to_pending_request(socket_path: Path) -> None:
    agent, answers = FakeAgent(), list[int]()
    agent.hangs = True
    waiting = threading.Thread(
        target=lambda: answers.append(api_request(socket_path, "POST", "/v1/config/reload")[0])
    )
    with served(agent, socket_path):
        waiting.start()
        assert agent.call_started.wait(10)
    waiting.join(10)
    assert answers == [504]


def test_server_does_not_replace_signal_handlers(socket_path: Path) -> None:
    """The server runs in the main thread, because uvicorn installs its SIGTERM handler only in that
    thread.
    """
    before = signal.getsignal(signal.SIGTERM)
    during: list[object] = []

    class RecordingAgent(FakeAgent):
        def status(self, **_options) -> StatusReport:
            during.append(signal.getsignal(signal.SIGTERM))
            return super().status()

    async def serve_one_request(path: Path) -> None:
        serving = asyncio.create_task(server.serve(RecordingAgent(), path))
        await wait_until_listening(path)
        await asyncio.to_thread(api_request, path, "GET", "/v1/status")
        serving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await serving

    asyncio.run(serve_one_request(socket_path.with_name("other.sock")))
    assert during == [before]


@pytest.mark.parametrize("route", ["apply", "plan"])
def test_incomplete_configuration_body_times_out(
    agent: FakeAgent, socket_path: Path, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    monkeypatch.setattr(config, "BODY_TIMEOUT_S", 0.05)
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(30)
        client.connect(str(socket_path))
        client.sendall(f"POST /v1/config/{route} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{{".encode())
        assert client.recv(4_096).startswith(b"HTTP/1.1 408")
    assert not agent.applied
