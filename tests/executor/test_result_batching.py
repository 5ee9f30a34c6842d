"""Tests that results of simultaneous actions are batched, so that the cost is linear in their number."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.core.context import NodeContext
from agent.core.effects import DurableState, Effect, Publish, StartAction
from agent.core.enums import Outcome
from agent.core.events import ActionFinished, Tick
from agent.core.ids import Instant, Tag
from agent.core.model import Resource
from agent.core.node import Node
from agent.executor.actions import BATCH_THRESHOLD, ActionRunner
from agent.runtime.driver import CoreDriver
from agent.storage.journal import Journal
from agent.system.clock import boottime_ms
from recovery_kits.contract import Check
from tests.core.host import DB, ME, with_resources
from tests.support.fake_kit import FakeKit, returning
from tests.support.waiting import on_loop

TAGS = [Tag(f"r{number}") for number in range(300)]
CLUSTER = with_resources(*(Resource(tag=tag, kit="k") for tag in TAGS))


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Journal]:
    made = Journal(tmp_path, "test")
    yield made
    made.close()


@on_loop
async def test_simultaneous_results_are_batched_into_few_reports(journal: Journal) -> None:
    reports = list[Publish]()

    def perform(_node_context: NodeContext, effects: list[Effect]) -> None:
        reports.extend(each for each in effects if isinstance(each, Publish))
        for each in effects:
            if isinstance(each, StartAction):
                actions.start(each)

    # Start an hour ahead, so that the core's clock stands still and no timer fires.
    at = boottime_ms() + 3_600_000
    steps = CoreDriver(journal, perform, lambda: None)
    steps.attach(Node.starting(ME, CLUSTER, DurableState(), Instant(at), same_boot=False))
    async with asyncio.TaskGroup() as group:
        actions = ActionRunner(group, boottime_ms, steps.feed)
        actions.use({tag: FakeKit(returning(Check.failed("it doesn't run"))) for tag in TAGS})
        steps.feed(Tick(boottime_ms()))
    steps.close()
    assert steps.defect is None
    assert len(reports) <= 2 * BATCH_THRESHOLD
    (told,) = reports[-1].report.hierarchies
    assert [each.state.value for each in told.resources] == ["OSU"] * len(TAGS)


@on_loop
async def test_due_deadline_is_not_deferred_by_batching(journal: Journal) -> None:
    done = list[list[Effect]]()
    steps = CoreDriver(journal, lambda _parts, effects: done.append(effects), lambda: None)
    node = Node.starting(ME, CLUSTER, DurableState(), Instant(0), same_boot=False)
    steps.attach(node)
    steps.feed(Tick(Instant(0)))
    first, second, *_ = (each.id for each in done[0] if isinstance(each, StartAction))
    due = node.context.deadlines.next_at
    assert due == CLUSTER.startup_grace_ms
    steps.feed(ActionFinished(Instant(due - 1), first, Outcome.FAILED, more=True))
    assert not any(isinstance(each, Publish) for each in done[-1])
    steps.feed(ActionFinished(due, second, Outcome.FAILED, more=True))
    steps.close()
    assert node.context.machines[DB].state.settled
