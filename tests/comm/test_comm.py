"""Tests of real `Comm` instances on loopback: heartbeats, reports and messages, and the events that they
produce.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import get_args

import pytest

from agent.comm.wire import FrameKind
from agent.core.events import HeartbeatHeard, MessageHeard, PeerLeft, ReportHeard
from agent.core.ids import RequestId, Tag
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    Maintain,
    Maintenance,
    Message,
    Recover,
    Reply,
    Restart,
    TrustReplica,
)
from tests.comm.harness import (
    ENI_0,
    ENI_1,
    FORWARD,
    HEARTBEAT,
    MEDIUM_DEAD_AFTER,
    OTHER_KEYRING,
    QUIET,
    SHORT_DEAD_AFTER,
    A,
    Agent,
    B,
    C,
    StallFreeClock,
    address,
    clock_ms,
    live_paths,
    on_loop,
    pair,
    redirected,
    relaying,
    report,
    running,
    two_paths,
)
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@on_loop
async def test_heartbeats_are_accepted_on_every_path_in_both_directions() -> None:
    a, b = pair()
    async with running(a, b):
        await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
        heard = a.received(HeartbeatHeard)[-1]
        assert heard.peer == B
        assert heard.incarnation == b.comm.incarnation
        assert heard.answers is not None
        assert 0 <= heard.at - heard.answers < HEARTBEAT.dead_after_ms
        assert a.comm.peer_info()[B].version == "0.1.0"
        assert a.comm.peer_info()[B].build == 7
        assert a.comm.peer_info()[B].config_digest == "digest"
        first, second = a.comm.path_stats()[B]
        assert (first.name, first.priority, first.remote) == (ENI_0, 1, address(B, ENI_0))
        assert second.name == ENI_1
        assert first.rtt_ms is not None
        assert first.rtt_ms < HEARTBEAT.dead_after_ms
        assert first.loss_percent == 0


@on_loop
async def test_report_embedded_in_many_heartbeats_is_delivered_once() -> None:
    a, b = pair()
    async with running(a, b):
        await until(lambda: live_paths(b))
        a.comm.publish(report(1))
        await until(lambda: b.received(ReportHeard))
        await until(lambda: b.received(HeartbeatHeard)[-1].revision == report(1).revision)
        counted = len(b.received(HeartbeatHeard))
        await until(lambda: len(b.received(HeartbeatHeard)) > counted + 6)
        (heard,) = b.received(ReportHeard)
        assert (heard.peer, heard.incarnation, heard.report) == (A, a.comm.incarnation, report(1))
        a.comm.publish(report(2))
        await until(lambda: len(b.received(ReportHeard)) == 2)


@on_loop
async def test_published_report_is_sent_before_next_heartbeat_interval() -> None:
    a, b = pair(QUIET)
    async with running(a, b):
        # Peers reply immediately to a new incarnation, so the paths come up without periodic heartbeats.
        await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
        a.comm.publish(report(1))
        await until(lambda: b.received(ReportHeard))


@on_loop
async def test_large_report_uses_tcp_and_is_resent_at_once_after_peer_restart() -> None:
    timing = replace(HEARTBEAT, dead_after_ms=3_600_000)  # The periodic resend would come too late.
    a, b = pair(timing)
    long = report(7, resources=400)
    again = Agent(B, b.paths, heartbeat=timing)
    a.comm.publish(long)
    async with running(a):
        async with running(b):
            await until(lambda: b.received(ReportHeard))
            a.comm.publish(report(8, resources=300))
            await until(lambda: len(b.received(ReportHeard)) == 2)
            assert [event.report for event in b.received(ReportHeard)] == [long, report(8, resources=300)]
        async with running(again):
            await until(lambda: again.received(ReportHeard))
            assert again.received(ReportHeard)[0].report == report(8, resources=300)


@on_loop
async def test_all_command_types_arrive_in_order_among_three_nodes() -> None:
    paths = two_paths(free_port(), (A, B, C))
    a, b, c = agents = [Agent(node, paths) for node in (A, B, C)]
    garoon = FORWARD.command.hierarchy
    messages: list[Message] = [
        FORWARD,
        Forward(request=RequestId("r2"), command=BringInService(hierarchy=garoon, node=B)),
        Forward(
            request=RequestId("r3"),
            command=Recover(hierarchy=garoon, tag=report(1).hierarchies[0].resources[0].tag),
        ),
        Forward(request=RequestId("r4"), command=Confirm(hierarchy=garoon, take=True)),
        Forward(request=RequestId("r5"), command=TrustReplica(hierarchy=garoon, node=B, first=False)),
        Forward(
            request=RequestId("r6"),
            command=AskKit(
                hierarchy=garoon, tag=Tag("fs"), node=None, verb="pause", arguments=(("node", "db-02"),)
            ),
        ),
        Forward(request=RequestId("r7"), command=Maintain(word=Maintenance(hierarchy=garoon, until_ms=9))),
        Forward(request=RequestId("r8"), command=Restart(hierarchy=garoon)),
        Reply(request=RequestId("r1"), accepted=False, text="拒否: no node is eligible"),
    ]
    commands = {type(each.command) for each in messages if isinstance(each, Forward)}
    assert commands == set(get_args(Command))
    async with running(*agents):
        await until(lambda: all(len(agent.comm.peer_info()) == 2 for agent in agents))
        for message in messages:
            a.comm.send(B, message)
            c.comm.send(B, message)
            b.comm.send(C, message)
        await until(lambda: len(b.received(MessageHeard)) == 2 * len(messages))
        assert [event.message for event in b.received(MessageHeard) if event.peer == A] == messages
        assert [event.message for event in b.received(MessageHeard) if event.peer == C] == messages
        await until(lambda: len(c.received(MessageHeard)) == len(messages))
        assert {event.peer for event in c.received(MessageHeard)} == {B}


@on_loop
async def test_message_is_dropped_and_counted_when_no_path_is_up() -> None:
    a, _ = pair()
    async with running(a):
        a.comm.send(B, FORWARD)
        await until(lambda: a.dropped("no-path") == 1)


@on_loop
async def test_full_send_queue_drops_excess_messages() -> None:
    a, _ = pair()
    for _ in range(100):
        a.comm.send(B, FORWARD)
    assert a.dropped("queue-full") == 36


@on_loop
async def test_message_uses_next_path_when_connection_is_refused() -> None:
    port = free_port()
    paths, relay_at = two_paths(port), "127.10.0.9"  # The relay forwards UDP but does not listen for TCP.
    a, b = Agent(A, redirected(paths, ENI_0, B, relay_at)), Agent(B, paths)
    async with relaying(relay_at, address(B, ENI_0), port), running(a, b):
        await until(lambda: live_paths(a) == {ENI_0, ENI_1})
        a.comm.send(B, FORWARD)
        await until(lambda: b.received(MessageHeard))
        assert a.dropped("undelivered") == 0


@on_loop
async def test_message_with_lost_acknowledgement_is_resent_but_delivered_once() -> None:
    port = free_port()
    paths, relay_at = two_paths(port), "127.10.0.9"
    a, b = (
        Agent(A, redirected(paths, ENI_0, B, relay_at), heartbeat=MEDIUM_DEAD_AFTER),
        Agent(B, paths, heartbeat=MEDIUM_DEAD_AFTER),
    )
    async with (
        relaying(relay_at, address(B, ENI_0), port),
        relay_dropping_responses(relay_at, address(B, ENI_0), port) as passed_on,
        running(a, b),
    ):
        await until(lambda: live_paths(a) == {ENI_0, ENI_1})
        a.comm.send(B, FORWARD)
        await until(lambda: b.received(MessageHeard))
        assert passed_on
        reply = Reply(request=RequestId("r9"), accepted=True, text="")
        a.comm.send(B, reply)
        await until(lambda: len(b.received(MessageHeard)) >= 2)
        assert [event.message for event in b.received(MessageHeard)] == [FORWARD, reply]


@contextlib.asynccontextmanager
async def relay_dropping_responses(at: str, to: str, port: int) -> AsyncIterator[list[bytes]]:
    """Run a TCP relay that forwards the client's data and the server's greeting, but drops all later server
    data.
    """
    passed_on: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(to, port, local_addr=(address(A, ENI_0), 0))
        writer.write(await far_reader.readexactly(37))
        while words := await reader.read(65_536):
            passed_on.append(words)
            far_writer.write(words)
        for each in (writer, far_writer):
            each.transport.abort()

    server = await asyncio.start_server(serve, at, port)
    try:
        yield passed_on
    finally:
        server.close()
        await server.wait_closed()


@on_loop
async def test_goodbye_emits_one_peer_left_event_and_ends_incarnation() -> None:
    a, b = pair()
    async with running(a):
        async with running(b):
            await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
            await b.comm.goodbye()
            await until(lambda: a.received(PeerLeft))
        left = a.events.index(a.received(PeerLeft)[0])
        assert a.received(PeerLeft) == [PeerLeft(a.received(PeerLeft)[0].at, B, b.comm.incarnation)]
        heard = [event for event in a.events[left + 1 :] if isinstance(event, HeartbeatHeard)]
        assert not [event for event in heard if event.answers is not None]
        a.comm.send(B, FORWARD)
        await until(lambda: a.dropped("no-path") == 1)
        again = Agent(B, b.paths)
        async with running(again):
            await until(lambda: a.received(HeartbeatHeard)[-1].incarnation == again.comm.incarnation)


@on_loop
async def test_report_of_restarted_peer_is_accepted_despite_lower_revision() -> None:
    a, b = pair()
    async with running(a):
        async with running(b):
            b.comm.publish(report(9))
            await until(lambda: a.received(ReportHeard))
        again = Agent(B, b.paths)
        async with running(again):
            again.comm.publish(report(1))
            await until(lambda: len(a.received(ReportHeard)) == 2)
            assert a.received(ReportHeard)[1].report == report(1)
            assert a.received(ReportHeard)[1].incarnation == again.comm.incarnation
            assert a.received(HeartbeatHeard)[-1].incarnation == again.comm.incarnation


@on_loop
async def test_one_way_link_is_treated_as_down_until_repaired() -> None:
    port = free_port()
    paths, relay_at, clock = two_paths(port), "127.10.0.9", StallFreeClock()
    a = Agent(A, redirected(paths, ENI_0, B, relay_at), heartbeat=SHORT_DEAD_AFTER, clock=clock)
    b = Agent(B, paths, heartbeat=SHORT_DEAD_AFTER, clock=clock)
    async with relaying(relay_at, address(B, ENI_0), port) as relay, running(a, b):
        await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
        relay.cut = True  # a -> b on eni-0; b -> a still arrives
        cut_at = clock()
        await until(lambda: clock() > cut_at + 2 * SHORT_DEAD_AFTER.dead_after_ms)
        assert (
            max(e.at for e in a.received(HeartbeatHeard) if e.path == ENI_0)
            <= cut_at + 1.5 * SHORT_DEAD_AFTER.dead_after_ms
        )
        assert a.received(HeartbeatHeard)[-1].path == ENI_1
        assert a.dropped("unanswered") > 2
        assert {each.path for each in a.unaccepted_heartbeats() if each.at > cut_at} == {ENI_0}
        loss = a.comm.path_stats()[B][0].loss_percent
        assert loss is not None
        assert loss > 0
        relay.cut = False
        healed_at = clock()
        await until(lambda: any(e.path == ENI_0 and e.at > healed_at for e in a.received(HeartbeatHeard)))


@on_loop
async def test_path_with_missing_local_address_does_not_affect_other_path() -> None:
    port = free_port()
    paths = redirected(two_paths(port), ENI_0, A, "192.0.2.1")  # No interface has this address.
    a, b = Agent(A, paths), Agent(B, paths)
    async with running(a, b):
        await until(lambda: live_paths(a) == live_paths(b) == {ENI_1})
        a.comm.send(B, FORWARD)
        await until(lambda: b.received(MessageHeard))


@on_loop
async def test_heartbeats_with_another_cluster_key_are_dropped() -> None:
    paths = two_paths(free_port())
    a, b = Agent(A, paths), Agent(B, paths, OTHER_KEYRING)
    async with running(a, b):
        await until(lambda: a.dropped("key") > 3 and b.dropped("key") > 3)
        assert a.events == b.events == []


@on_loop
async def test_stalled_event_loop_does_not_send_missed_heartbeats() -> None:
    a, b = pair()
    async with running(a, b):
        await until(lambda: live_paths(a) == live_paths(b) == {ENI_0, ENI_1})
        sent = a.comm.counters().heartbeats_sent
        time.sleep(HEARTBEAT.interval_ms * 20.5 / 1_000)  # noqa: ASYNC251 - the loop is blocked on purpose
        late = clock_ms()
        await until(lambda: a.comm.counters().heartbeats_sent > sent)
        for _ in range(10):
            await asyncio.sleep(0)
        # A busy host may stall the test again at this point.
        due = 2 + (clock_ms() - late) // HEARTBEAT.interval_ms
        # Each interval sends one heartbeat per path.
        assert a.comm.counters().heartbeats_sent <= sent + 2 * due


@on_loop
async def test_message_to_unresponsive_peer_is_dropped_after_dead_after() -> None:
    port = free_port()
    (path, _), relay_at, clock = two_paths(port), "127.10.0.9", StallFreeClock()
    a = Agent(A, redirected([path], ENI_0, B, relay_at), heartbeat=SHORT_DEAD_AFTER, clock=clock)
    b = Agent(B, [path], heartbeat=SHORT_DEAD_AFTER, clock=clock)
    accepted: list[asyncio.StreamWriter] = []
    async with relaying(relay_at, address(B, ENI_0), port) as relay, running(a, b):
        server = await asyncio.start_server(lambda _, writer: accepted.append(writer), relay_at, port)
        await until(lambda: live_paths(a))
        relay.kinds = {FrameKind.HEARTBEAT}
        begun = clock_ms()
        a.comm.send(B, FORWARD)
        await until(lambda: a.dropped("undelivered") == 1)
        assert clock_ms() - begun >= SHORT_DEAD_AFTER.dead_after_ms - 1
        server.close()
        for writer in accepted:
            writer.transport.abort()
        await server.wait_closed()
        assert b.received(MessageHeard) == []


@on_loop
async def test_second_agent_on_same_address_fails_to_bind() -> None:
    a, _ = pair()
    second = Agent(A, a.paths)
    async with running(a):
        await until(lambda: a.comm.counters().heartbeats_sent)
        with pytest.raises(OSError, match="Address already in use"):
            await second.comm.run()
