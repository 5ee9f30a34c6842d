"""Helpers that run coroutine tests and poll for conditions."""

import asyncio
import functools
import inspect
import time
from collections.abc import Callable, Coroutine

WAIT_TIMEOUT_S = 30.0  # Default timeout of one wait.
TEST_TIMEOUT_S = 180.0  # Timeout of a coroutine test. The longest computes for 16 s on a busy host.


def on_loop[**P](test: Callable[P, Coroutine[None, None, None]]) -> Callable[P, None]:
    """Wrap a coroutine test so that it runs on a new event loop, with a timeout. The test may use
    fixtures.
    """

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), TEST_TIMEOUT_S))

    run.__signature__ = inspect.signature(test)  # type: ignore[attr-defined]  # PEP 362
    del run.__dict__["__wrapped__"]  # pytest must not find the wrapped coroutine.
    return run


def wait_until(condition: Callable[[], object], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Poll until `condition` is true, and fail the test on timeout.

    Polling slows down after one second, because each poll may put load on an agent.
    """
    started = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - started
        assert waited_s < timeout_s, "timed out waiting for the condition"
        time.sleep(0.01 if waited_s < 1 else 0.05)


async def until(condition: Callable[[], object], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Poll on the event loop until `condition` is true, and raise TimeoutError on timeout."""
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110 (the condition has no event to wait for)
            await asyncio.sleep(0.005)


async def ends_when_cancelled(task: asyncio.Task[None], *, after_turns: int) -> bool:
    """Cancel `task` once, after `after_turns` iterations of the event loop, and return whether it
    finished.
    """
    for _ in range(after_turns):
        await asyncio.sleep(0)
    task.cancel()
    for _ in range(100):
        await asyncio.sleep(0)
    return task.done()
