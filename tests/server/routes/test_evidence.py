"""Tests of the cache that all readers of the health state share."""

import asyncio

from msgspec.structs import replace

from agent.api.reports.condition_view import ConditionView
from tests.api.fake_agent import FakeAgent
from tests.support.waiting import on_loop

FAULT = ConditionView(node="db-02", kind="unguarded", subject="watchdog", text="no watchdog")


@on_loop
async def test_evidence_is_reused_until_it_is_too_old_or_a_hierarchy_moves() -> None:
    agent = FakeAgent()
    status = agent.status()
    first = await agent.evidence.get(status, max_age_s=60)
    agent.peer_conditions = [FAULT]
    assert await agent.evidence.get(status, max_age_s=60) is first
    assert (await agent.evidence.get(status)).conditions == [FAULT]
    agent.peer_conditions = []
    moved = replace(status, hierarchies=[replace(status.hierarchies[0], owner="db-02")])
    assert (await agent.evidence.get(moved, max_age_s=60)).conditions == []


@on_loop
async def test_cancelled_reader_does_not_cancel_the_shared_collection() -> None:
    agent = FakeAgent()
    agent.peer_conditions = [FAULT]
    first, second = (asyncio.create_task(agent.evidence.get(agent.status(), max_age_s=60)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).conditions == [FAULT]
