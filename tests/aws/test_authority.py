"""Tests that a mutating EC2 request is sent only while the node has authority to act, and is never
retransmitted.

EC2 has no compare-and-swap, so the session must check the authority itself immediately before it sends a
request.
"""

import asyncio
import gc
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from socketserver import BaseServer, StreamRequestHandler, ThreadingTCPServer
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault, AwsSession
from recovery_kits.contract import ALWAYS, Authority
from tests.aws_server import REGION, AwsServer

pytestmark = pytest.mark.slow

TIMEOUT_S = 30.0
RESPONSE_BODY = b"<ReplaceRouteResponse><return>true</return></ReplaceRouteResponse>"
ROUTE = {
    "RouteTableId": "rtb-0123456789abcdef0",
    "DestinationCidrBlock": "10.1.0.10/32",
    "NetworkInterfaceId": "eni-0123456789abcdef0",
}


class ExpiringAuthority:
    """A fake authority that expires after it has been checked `times` times."""

    def __init__(self, times: int) -> None:
        self.times, self.checks = times, 0

    def ms_left(self) -> int:
        self.checks += 1
        return 1_000 if self.checks <= self.times else 0


class RecordingEc2Server(ThreadingTCPServer):
    """A fake EC2 endpoint that accepts every request and records its arrival. Use it as a context manager.

    It counts the request headers and stores each complete body, so that a test can detect a partly sent
    request.
    """

    daemon_threads = False  # Closing the server joins non-daemon threads.

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _RecordingHandler)
        self.headers_received = 0
        self.bodies: list[bytes] = []
        self.responses_left = 1_000  # At zero, the server closes the connection instead of responding.
        self.keeps_connections = True
        self._connections = set[socket.socket]()
        self.closed = threading.Event()  # Set when the server has closed a connection.
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self._thread = threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.05})

    def __enter__(self) -> RecordingEc2Server:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self._thread.join()
        # A session's connection pool keeps connections open until it is garbage collected.
        for connection in tuple(self._connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.server_close()

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        self._connections.discard(request)
        super().shutdown_request(request)
        self.closed.set()


class _RecordingHandler(StreamRequestHandler):
    timeout = TIMEOUT_S

    def __init__(self, request: Any, address: Any, server: BaseServer) -> None:
        assert isinstance(server, RecordingEc2Server)
        self.recorder = server
        super().__init__(request, address, server)

    def handle(self) -> None:
        while (length := self._read_headers()) is not None:
            self.recorder.headers_received += 1
            body = self.rfile.read(length)
            if len(body) < length:
                return
            self.recorder.bodies.append(body)
            if self.recorder.responses_left == 0:
                return
            self.recorder.responses_left -= 1
            head = (
                f"HTTP/1.1 200 OK\r\nContent-Type: text/xml\r\nContent-Length: {len(RESPONSE_BODY)}\r\n\r\n"
            )
            self.wfile.write(head.encode() + RESPONSE_BODY)
            if not self.recorder.keeps_connections:
                return

    def _read_headers(self) -> int | None:
        """Read the request headers and return the Content-Length, or None if the client has closed the
        connection.
        """
        length = None
        while line := self.rfile.readline().strip():
            if line.lower().startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        return length


@pytest.fixture
def recorder(aws_server: AwsServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordingEc2Server]:
    with RecordingEc2Server() as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield server


def replace_route(runner: asyncio.Runner, session: AwsSession, authority: Authority) -> None:
    runner.run(session.ec2("replace_route", authority=authority, **ROUTE))


def expect_no_authority_error(runner: asyncio.Runner, session: AwsSession, authority: Authority) -> AwsError:
    with pytest.raises(AwsError, match="ReplaceRoute: NoAuthority") as caught:
        replace_route(runner, session, authority)
    assert caught.value.kind is AwsFault.NO_AUTHORITY
    return caught.value


@pytest.mark.parametrize(
    "operation", ["replace_route", "create_route", "stop_instances", "assign_ipv6_addresses"]
)
def test_mutating_call_without_authority_argument_raises_type_error(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession, operation: str
) -> None:
    for call in (session.ec2(operation), session.call("ec2", operation)):
        with pytest.raises(TypeError, match=f"{operation} is a mutating operation"):
            runner.run(call)
    assert recorder.headers_received == 0


def test_read_only_call_needs_no_authority(
    runner: asyncio.Runner, aws_server: AwsServer, session: AwsSession
) -> None:
    runner.run(session.ec2("describe_route_tables"))
    assert [call.operation for call in aws_server.control.journal()] == ["ec2:DescribeRouteTables"]


def test_mutating_call_with_valid_authority_is_sent_completely(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    for _ in range(2):
        replace_route(runner, session, ALWAYS)
    assert recorder.bodies[0] == recorder.bodies[1]
    assert b"Action=ReplaceRoute" in recorder.bodies[0]
    assert b"RouteTableId=rtb-0123456789abcdef0" in recorder.bodies[0]


def test_nothing_is_sent_after_authority_expires(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    error = expect_no_authority_error(runner, session, ExpiringAuthority(0))
    assert recorder.headers_received == 0
    assert error.unanswered  # A kit therefore does not report its resource as failed.
    assert not error.passing  # A kit therefore does not retry.


def test_body_is_withheld_if_authority_expires_while_connecting(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    """The request headers have already been sent at that point, but they have no effect without the body."""
    expect_no_authority_error(runner, session, ExpiringAuthority(1))
    assert recorder.closed.wait(TIMEOUT_S)
    assert (recorder.headers_received, recorder.bodies) == (1, [])
    replace_route(runner, session, ALWAYS)  # This request uses a new connection.
    assert len(recorder.bodies) == 1


def test_request_is_not_resent_after_connection_breaks(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    recorder.responses_left = 1
    replace_route(runner, session, ALWAYS)
    authority = ExpiringAuthority(1_000)
    with pytest.raises(AwsError, match="ConnectionClosed") as caught:
        replace_route(runner, session, authority)
    assert caught.value.kind is AwsFault.NETWORK
    assert len(recorder.bodies) == 2
    assert authority.checks == 2  # One check before connecting, one before the body, and no retry.


def test_authority_is_rechecked_after_reopening_closed_keepalive_connection(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    recorder.keeps_connections = False
    replace_route(runner, session, ALWAYS)
    assert recorder.closed.wait(TIMEOUT_S)
    expect_no_authority_error(runner, session, ExpiringAuthority(1))
    assert len(recorder.bodies) == 1
    replace_route(runner, session, ExpiringAuthority(2))
    assert len(recorder.bodies) == 2


def test_concurrent_calls_each_check_their_own_authority(
    runner: asyncio.Runner, recorder: RecordingEc2Server, session: AwsSession
) -> None:
    async def scene() -> list[object]:
        authorities = [ALWAYS, ExpiringAuthority(0)] * 4
        calls = [session.ec2("replace_route", authority=each, **ROUTE) for each in authorities]
        return list(await asyncio.gather(*calls, return_exceptions=True))

    answers = runner.run(scene())
    assert [isinstance(each, AwsError) for each in answers] == [False, True] * 4
    assert len(recorder.bodies) == 4


class FrozenAuthority:
    """A fake authority that simulates a frozen node: the check blocks until `resumed` is set and then reports
    expiry.
    """

    def __init__(self) -> None:
        self.resumed = threading.Event()

    def ms_left(self) -> int:
        self.resumed.wait(TIMEOUT_S)
        return 0


def test_thread_of_timed_out_call_sends_nothing_after_authority_expires(
    runner: asyncio.Runner, recorder: RecordingEc2Server, caplog: pytest.LogCaptureFixture
) -> None:
    frozen = FrozenAuthority()
    with closing(AwsSession(REGION, connect_timeout_ms=100, read_timeout_ms=100)) as session:
        runner.run(session.load("ec2"))
        try:
            with pytest.raises(AwsError, match="no response within"):
                replace_route(runner, session, frozen)
            assert session.under_way == 1
        finally:
            frozen.resumed.set()
        runner.run(until_idle(session))
    assert recorder.headers_received == 0
    gc.collect()
    assert caplog.text == ""  # asyncio would log an exception that was never retrieved.


async def until_idle(session: AwsSession) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while session.under_way:  # noqa: ASYNC110 (there is no event to wait for)
            await asyncio.sleep(0.01)
