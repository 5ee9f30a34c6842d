"""Tests that a long computation yields to the other tasks of the event loop."""

import asyncio
from collections.abc import Generator

from agent.system.timeslice import run_in_slices
from tests.support.waiting import on_loop


@on_loop
async def test_sliced_work_yields_to_other_tasks_and_returns_result() -> None:
    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    def work() -> Generator[None, None, str]:
        while turns < 10:
            yield
        return "made"

    beside = asyncio.create_task(others())
    assert await run_in_slices(work()) == "made"
    beside.cancel()
