"""Tests that a long or frequently changing report delays neither votes nor lease renewals."""

import asyncio

import pytest

from agent.core.events import HeartbeatHeard, MessageHeard
from agent.core.ids import HierarchyId
from agent.core.messages import Register, VoteRequest
from tests.comm.harness import B, live_paths, pair, report, running
from tests.support.waiting import on_loop, until

NAME = HierarchyId("app")
REQUESTS = [VoteRequest(hierarchy=NAME, term=term, register=Register(hierarchy=NAME)) for term in range(25)]


@pytest.mark.parametrize("has_tcp_failed", [False, True])
@on_loop
async def test_votes_arrive_once_and_in_order_while_report_keeps_changing(has_tcp_failed: bool) -> None:
    a, b = pair()
    async with running(a, b):
        await until(lambda: live_paths(a) and live_paths(b))
        a.comm._peers[B].outbox.has_tcp_failed = has_tcp_failed
        for request in (*REQUESTS, *REQUESTS):
            a.comm.send(B, request)
        revision = 0
        async with asyncio.timeout(30):
            while not b.received(MessageHeard):
                revision += 1
                a.comm.publish(report(revision, resources=100))
                await asyncio.sleep(0)
        await until(lambda: len(b.received(MessageHeard)) >= len(REQUESTS))
        assert [event.message for event in b.received(MessageHeard)] == REQUESTS


@on_loop
async def test_heartbeat_without_report_announces_standing_grants() -> None:
    a, b = pair()
    async with running(a, b):
        a.comm.publish(report(7, resources=100))
        await until(lambda: any(event.revision == 7 for event in b.received(HeartbeatHeard)))
        assert b.received(HeartbeatHeard)[-1].grants_since == 0
