"""Tests that every node lists all pending approval requests, and that each request is answered only once."""

import asyncio
from dataclasses import replace

from agent.core.ids import NodeId
from agent.core.model import Confirmation
from agent.runtime.approvals import Approvals
from agent.runtime.result import Result
from tests.core.reference import GROUPWARE, A, B, C, groupware, running
from tests.simulated.world import World
from tests.support.messages import fields
from tests.support.service_host import ServiceHost


def pending_failover() -> tuple[World, Approvals, Approvals]:
    """Return a cluster whose failover from db-01 awaits confirmation, and the `Approvals` of the two
    survivors.
    """
    spec = replace(groupware(nodes=(A, B)), confirm=Confirmation(within_ms=60_000, default=False))
    world = running(spec, nodes=(A, B, C))
    desks = dict[NodeId, ServiceHost]()
    tasks = {each: Approvals(ServiceHost(world, each, desks).context) for each in (A, B, C)}
    world.power_off(A)
    world.run(5_000)
    return world, tasks[B], tasks[C]


def test_approval_request_is_listed_and_answerable_on_every_node() -> None:
    world, asker, other = pending_failover()
    tasks, silent = asyncio.run(other.collect())
    assert silent == {A: "it doesn't answer"}
    assert [each.question for each in tasks] == ["db-01 is unreachable. Fail groupware over to db-02?"]
    assert [each.number for each in asyncio.run(asker.collect())[0]] == [tasks[0].number]
    assert asyncio.run(other.answer(tasks[0].number, accept=True)).accepted
    world.run(1_000)
    assert world.in_service(GROUPWARE) == [B]
    assert asyncio.run(other.collect())[0] == []


def test_only_one_of_two_concurrent_answers_is_accepted() -> None:
    world, asker, other = pending_failover()
    (task,) = asyncio.run(other.collect())[0]

    async def both() -> list[Result]:
        denied = other.answer(task.number, accept=False)
        return await asyncio.gather(denied, asker.answer(task.number, accept=True))

    answers = asyncio.run(both())
    assert sorted(each.accepted for each in answers) == [False, True]
    world.run(1_000)
    assert world.in_service(GROUPWARE) == ([B] if answers[1].accepted else [])


def test_approval_request_is_withdrawn_when_owner_returns() -> None:
    world, asker, other = pending_failover()
    (task,) = asyncio.run(other.collect())[0]
    world.boot(A)
    world.run(10_000)
    assert asyncio.run(other.collect()) == ([], {})
    late = asyncio.run(asker.answer(task.number, accept=True))
    assert not late.accepted
    assert fields(late, "task-unknown") == {"number": task.number}
