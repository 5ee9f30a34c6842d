"""Long work lets everything else in the event loop have its turn."""

from __future__ import annotations

import asyncio
from collections.abc import Generator

from agent.system.timeslice import in_slices
from tests.support.waiting import on_loop


@on_loop
async def test_others_have_their_turn_while_it_works_and_it_returns_what_was_made() -> None:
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
    assert await in_slices(work()) == "made"
    beside.cancel()
