"""Tests that are coroutines, and waiting for something to come true."""

from __future__ import annotations

import asyncio
import functools
import inspect
import time
from collections.abc import Callable, Coroutine
from typing import ParamSpec

P = ParamSpec("P")
LIMIT_S = 30.0  # of one wait
WHOLE_S = 180.0  # of a test: on a busy machine the longest calculates for 16 s


def on_loop(test: Callable[P, Coroutine[None, None, None]]) -> Callable[P, None]:
    """Run a test that is a coroutine, for three minutes at most; it may ask for fixtures."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), WHOLE_S))

    run.__signature__ = inspect.signature(test)  # type: ignore[attr-defined]  # PEP 362
    del run.__dict__["__wrapped__"]  # pytest must not see the coroutine behind it
    return run


def wait_until(condition: Callable[[], object], within_s: float = LIMIT_S) -> None:
    """Wait for it, or fail. After a second it looks less often, since a look may be an agent's work."""
    begun = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - begun
        assert waited_s < within_s, "it didn't come true in time"
        time.sleep(0.01 if waited_s < 1 else 0.05)


async def until(condition: Callable[[], object], within_s: float = LIMIT_S) -> None:
    """Wait for it on the loop, or fail."""
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110 (what it waits for sets no event)
            await asyncio.sleep(0.005)


async def ends_when_cancelled(task: asyncio.Task[None], *, after_turns: int) -> bool:
    """Whether one cancellation is enough that comes after so many turns of the loop."""
    for _ in range(after_turns):
        await asyncio.sleep(0)
    task.cancel()
    for _ in range(100):
        await asyncio.sleep(0)
    return task.done()
