"""Tests that `Comm` withstands floods, replayed traffic and unauthenticated connections."""

import asyncio
import contextlib
import itertools
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agent.comm.inbox import MAX_UNAUTHENTICATED
from agent.comm.keys import KEY_BYTES, Keyring
from agent.core.events import HeartbeatHeard, MessageHeard
from agent.core.model import Heartbeat
from tests.comm import flood
from tests.comm.harness import (
    ENI_0,
    ENI_1,
    FORWARD,
    MEDIUM_DEAD_AFTER,
    QUIET,
    SHORT_DEAD_AFTER,
    A,
    Agent,
    B,
    address,
    clock_ms,
    on_loop,
    redirected,
    relaying,
    report,
    running,
    two_paths,
)
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BALANCED = Heartbeat(interval_ms=250, dead_after_ms=2_000)
RELAY_AT = "127.10.0.9"
GREETING_BYTES, HELLO_BYTES = 37, 98

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def record_heartbeats(a: Agent, b: Agent, port: int) -> list[bytes]:
    """Run both agents with a relay in front of A on eni-0, and return the datagrams that B sent through the
    relay.
    """
    async with relaying(RELAY_AT, address(A, ENI_0), port) as relay, running(a):
        async with running(b):
            await until(lambda: len(relay.captured) >= 20 and a.received(HeartbeatHeard))
        relay.cut = True
        return relay.captured[:]


async def replay_heartbeats(recording: list[bytes], to: Agent, port: int) -> None:
    """Run the agent `to`, replay `recording` to A's address on eni-0, and wait until every datagram has been
    dropped.
    """
    sent = to.comm.counters().heartbeats_sent
    async with running(to):
        await until(lambda: to.comm.counters().heartbeats_sent > sent)
        before = sum(to.comm.counters().dropped.values())
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            for datagram in recording:
                sock.sendto(datagram, (address(A, ENI_0), port))
        await until(lambda: sum(to.comm.counters().dropped.values()) == before + len(recording))


@on_loop
async def test_replayed_heartbeats_are_rejected_before_and_after_restart() -> None:
    port = free_port()
    paths = two_paths(port)
    a = Agent(A, paths, heartbeat=SHORT_DEAD_AFTER)
    b = Agent(B, redirected(paths, ENI_0, A, RELAY_AT), heartbeat=SHORT_DEAD_AFTER)
    b.comm.publish(report(1))
    recording = await record_heartbeats(a, b, port)
    recorded_at, events = clock_ms(), len(a.events)
    await until(lambda: clock_ms() > recorded_at + SHORT_DEAD_AFTER.dead_after_ms)
    await replay_heartbeats(recording, a, port)
    assert len(a.events) == events
    again = Agent(A, paths, heartbeat=SHORT_DEAD_AFTER)
    await replay_heartbeats(recording, again, port)
    assert (
        again.unaccepted_heartbeats() == again.events
    )  # The agent may echo these heartbeats, but accepts none of them.


@on_loop
async def test_reflected_heartbeats_are_dropped_without_events() -> None:
    port = free_port()
    paths = two_paths(port)
    a = Agent(A, redirected(paths, ENI_0, B, RELAY_AT))
    async with relaying(RELAY_AT, address(A, ENI_0), port), running(a):
        await until(lambda: a.dropped("reflected") >= 3)
    assert a.events == []


def test_only_genuine_heartbeats_are_accepted_during_flood(tmp_path: Path) -> None:
    recording, port = tmp_path / "recording", free_port()
    paths = two_paths(port)
    b = Agent(B, redirected(paths, ENI_0, A, RELAY_AT))
    captured = asyncio.run(record_heartbeats(Agent(A, paths), b, port))
    recording.write_bytes(b"".join(len(datagram).to_bytes(2, "big") + datagram for datagram in captured))
    asyncio.run(asyncio.wait_for(_run_under_flood(recording, port), 30))


def test_invalid_traffic_is_counted_but_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def pester() -> None:
        port = free_port()
        a = Agent(A, two_paths(port))
        async with running(a):
            await until(lambda: a.comm.counters().heartbeats_sent)
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                for _ in range(100):
                    sock.sendto(b"x" * 200, (address(A, ENI_0), port))
            await until(lambda: a.dropped("magic") == 100)
            for _ in range(10):
                async with connected(port, address(B, ENI_0)) as (_, writer):
                    writer.write(b"x" * HELLO_BYTES)
                    await writer.drain()
            await until(lambda: a.dropped("magic") == 110)

    caplog.set_level(0)
    asyncio.run(asyncio.wait_for(pester(), 60))
    assert [each for each in caplog.records if each.name.startswith("agent")] == []


async def _run_under_flood(recording: Path, port: int) -> None:
    paths = two_paths(port)
    a, b = Agent(A, paths, heartbeat=BALANCED), Agent(B, paths, heartbeat=BALANCED)
    async with running(a, b):
        await until(lambda: len(a.comm.peer_info()) == len(b.comm.peer_info()) == 1)
        begun = clock_ms()
        targets = address(A, ENI_0), address(A, ENI_1)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, flood.__file__, "3", str(recording), str(port), *targets),
            stdout=asyncio.subprocess.PIPE,
        )
        printed, _ = await process.communicate()
        assert process.returncode == 0
        ended = clock_ms()
    counters = a.comm.counters()
    print(f"{int(printed)} sent, A dropped {counters.dropped}")
    assert {"length", "magic", "seal", "replay", "misdirected"} <= counters.dropped.keys()
    assert {type(event) for event in a.events} == {HeartbeatHeard}
    assert {event.incarnation for event in a.received(HeartbeatHeard)} == {b.comm.incarnation}
    for hears in (a, b):
        instants = [begun, *(e.at for e in hears.received(HeartbeatHeard) if begun < e.at < ended), ended]
        gaps = [after - before for before, after in itertools.pairwise(instants)]
        print(f"longest silence {max(gaps)} ms, {len(gaps)} heartbeats in {ended - begun} ms")
        assert max(gaps) < BALANCED.dead_after_ms


@contextlib.asynccontextmanager
async def connected(
    port: int, source: str
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Open a TCP connection from the address `source` to A on eni-0."""
    reader, writer = await asyncio.open_connection(address(A, ENI_0), port, local_addr=(source, 0))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


@on_loop
async def test_unauthenticated_connections_are_closed_and_counted() -> None:
    port = free_port()
    a = Agent(A, two_paths(port), heartbeat=SHORT_DEAD_AFTER)
    async with running(a):
        await until(lambda: a.comm.counters().heartbeats_sent)
        # Neither is a peer's address, so the agent sends no greeting.
        for stranger in ("127.0.0.1", address(A, ENI_0)):
            async with connected(port, stranger) as (reader, _):
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read() == b""
        for words in (b"\0" * HELLO_BYTES, b"GET / HTTP/1.1\r\n" * 10):
            async with connected(port, address(B, ENI_0)) as (reader, writer):
                writer.write(words)
                with contextlib.suppress(ConnectionResetError):
                    assert len(await reader.read()) <= GREETING_BYTES
        async with connected(port, address(B, ENI_0)) as (reader, _):  # This client sends nothing.
            with contextlib.suppress(ConnectionResetError):
                assert len(await reader.read()) == GREETING_BYTES
        await until(lambda: a.dropped("handshake"))
        assert (a.dropped("stranger"), a.dropped("magic")) == (2, 2)
        assert a.events == []


@on_loop
async def test_peer_message_arrives_when_unauthenticated_connections_fill_all_slots() -> None:
    """An unprivileged user on the peer's host can also connect from the peer's address."""
    port = free_port()
    a, b = Agent(A, two_paths(port)), Agent(B, two_paths(port))
    async with running(a, b), contextlib.AsyncExitStack() as stack:
        await until(lambda: a.comm.path_stats()[B] and b.received(HeartbeatHeard))
        for path_address in (address(B, ENI_0), address(B, ENI_1)):
            for _ in range(3 * MAX_UNAUTHENTICATED):
                await stack.enter_async_context(connected(port, path_address))
        await until(lambda: a.dropped("crowd"))
        b.comm.send(A, FORWARD)
        await until(lambda: a.received(MessageHeard))


@on_loop
async def test_accept_loop_yields_to_event_loop_after_each_connection() -> None:
    a = Agent(A, two_paths(free_port()))
    with socket.create_server(("127.0.0.1", 0), backlog=32) as listener, contextlib.ExitStack() as stack:
        for _ in range(32):
            stack.enter_context(socket.create_connection(listener.getsockname()))
        listener.setblocking(False)
        async with asyncio.timeout(10), asyncio.TaskGroup() as group:
            accepting = group.create_task(a.comm._inbox.accept(ENI_0, listener, set(), group))
            turns = [0]
            while turns[-1] < 32:
                await asyncio.sleep(0)
                turns.append(a.dropped("stranger"))
            accepting.cancel()
    assert max(after - before for before, after in itertools.pairwise(turns)) == 1


@on_loop
async def test_accepted_connection_is_closed_if_handler_is_cancelled_before_start() -> None:
    class Ending(asyncio.TaskGroup):
        """A task group that cancels each task before it starts."""

        def create_task(self, *args: Any, **named: Any) -> asyncio.Task[Any]:
            task = super().create_task(*args, **named)
            task.cancel()
            return task

    a = Agent(A, two_paths(free_port()))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with Ending() as group:
            inbox = a.comm._inbox
            accepting = asyncio.create_task(inbox.accept(ENI_0, listener, {"127.0.0.1"}, group))
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            async with asyncio.timeout(10):
                assert await reader.read() == b""
            writer.close()
            accepting.cancel()


@on_loop
async def test_replayed_tcp_connection_delivers_no_message() -> None:
    port = free_port()
    paths = two_paths(port)
    a, b = Agent(A, paths), Agent(B, redirected(paths, ENI_0, A, RELAY_AT))
    async with (
        relaying(RELAY_AT, address(A, ENI_0), port),
        recording_tcp(port) as recording,
        running(a, b),
    ):
        await until(
            lambda: (
                a.received(HeartbeatHeard) and {e.path for e in b.received(HeartbeatHeard)} == {ENI_0, ENI_1}
            )
        )
        b.comm.send(A, FORWARD)
        await until(lambda: a.received(MessageHeard))
        async with connected(port, address(B, ENI_0)) as (reader, writer):
            writer.write(b"".join(recording))
            with contextlib.suppress(ConnectionResetError):
                assert len(await reader.read()) == GREETING_BYTES
        await until(lambda: a.dropped("seal") == 1)
        assert len(a.received(MessageHeard)) == 1


@on_loop
async def test_oversized_tcp_frame_is_rejected() -> None:
    port = free_port()
    paths = two_paths(port)
    a, b = Agent(A, paths), Agent(B, redirected(paths, ENI_0, A, RELAY_AT))
    async with (
        relaying(RELAY_AT, address(A, ENI_0), port),
        recording_tcp(port, then=b"\x7f\xff\xff\xff") as recording,
        running(a, b),
    ):
        await until(
            lambda: (
                a.received(HeartbeatHeard) and {e.path for e in b.received(HeartbeatHeard)} == {ENI_0, ENI_1}
            )
        )
        b.comm.send(A, FORWARD)
        await until(lambda: recording and a.dropped("length") == 1)


@on_loop
async def test_delayed_message_from_previous_incarnation_is_dropped() -> None:
    port = free_port()
    paths = two_paths(port)
    a = Agent(A, paths, heartbeat=MEDIUM_DEAD_AFTER)
    old_b = Agent(B, redirected(paths, ENI_0, A, RELAY_AT), heartbeat=MEDIUM_DEAD_AFTER)
    async with relaying(RELAY_AT, address(A, ENI_0), port), running(a):
        release = asyncio.Event()
        async with recording_tcp(port, hold=release) as recording:
            async with running(old_b):
                await until(
                    lambda: (
                        {e.path for e in a.received(HeartbeatHeard)}
                        == {e.path for e in old_b.received(HeartbeatHeard)}
                        == {ENI_0, ENI_1}
                    )
                )
                old_b.comm.send(A, FORWARD)
                # The relay holds the first attempt, so the message arrives on the second path.
                await until(lambda: a.received(MessageHeard))
            assert len(recording) == 2
            # The new incarnation avoids the relay that holds the old message.
            new_b = Agent(B, redirected(paths, ENI_0, A, "127.10.0.8"), heartbeat=MEDIUM_DEAD_AFTER)
            async with running(new_b):
                await until(lambda: a.comm.peer_info()[B].incarnation == new_b.comm.incarnation)
                await until(lambda: new_b.received(HeartbeatHeard))
                new_b.comm.send(A, FORWARD)
                await until(lambda: len(a.received(MessageHeard)) == 2)
                # Late heartbeats may already have been dropped for this reason.
                before = a.dropped("old-life")
                release.set()
                await until(lambda: a.dropped("old-life") > before)
    assert len(a.received(MessageHeard)) == 2


@on_loop
async def test_connection_is_closed_when_its_key_is_removed() -> None:
    port = free_port()
    paths = two_paths(port)
    old, new = b"\x01" * KEY_BYTES, b"\x02" * KEY_BYTES
    a, b = (Agent(node, paths, Keyring([old, new]), QUIET) for node in (A, B))
    async with running(a, b):
        await until(
            lambda: (
                {e.path for e in a.received(HeartbeatHeard)}
                == {e.path for e in b.received(HeartbeatHeard)}
                == {ENI_0, ENI_1}
            )
        )
        b.comm.send(A, FORWARD)
        await until(lambda: a.received(MessageHeard))
        (before,) = a.comm._inbox._authenticated.values()
        for agent in (a, b):
            agent.comm.use_keys(Keyring([new]))
        # The peer may reconnect immediately to resend a message whose acknowledgement had not arrived.
        await until(lambda: before not in a.comm._inbox._authenticated.values())
        b.comm.send(A, FORWARD)
        await until(lambda: len(a.received(MessageHeard)) == 2)
    assert (a.dropped("seal"), a.dropped("key")) == (0, 0)


@contextlib.asynccontextmanager
async def recording_tcp(
    port: int, then: bytes = b"", hold: asyncio.Event | None = None
) -> AsyncIterator[list[bytes]]:
    """Run a TCP relay to A that records the client's handshake and first message.

    The relay waits for `hold`, if given, before it forwards the message, and appends `then` to the message.
    """
    recording: list[bytes] = []

    async def serve(near_reader: asyncio.StreamReader, near_writer: asyncio.StreamWriter) -> None:
        async with connected(port, address(B, ENI_0)) as (far_reader, far_writer):
            near_writer.write(await far_reader.readexactly(GREETING_BYTES))
            recording.append(await near_reader.readexactly(HELLO_BYTES))
            far_writer.write(recording[0])
            recording.append(await near_reader.read(65_536))
            if hold is not None:
                await hold.wait()
            far_writer.write(recording[1] + then)
            with contextlib.suppress(ConnectionResetError):
                while data := await far_reader.read(65_536):
                    near_writer.write(data)
        near_writer.transport.abort()

    server = await asyncio.start_server(serve, RELAY_AT, port)
    try:
        yield recording
    finally:
        if hold is not None:
            hold.set()
        server.close()
        await server.wait_closed()
