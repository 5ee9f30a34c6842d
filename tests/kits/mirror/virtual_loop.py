"""Runs coroutine tests with a virtual clock and without worker threads."""

import asyncio
import functools
import inspect
from concurrent.futures import Future
from unittest.mock import patch

from tests.support.virtual_time import VirtualTime

_TIMEOUT_S = 300  # in virtual time


def on_virtual_loop(test):
    """Wrap a coroutine test so that its sleeps and timeouts take no real time.

    Blocking calls run on the event loop, because the clock would jump past their timeouts otherwise.
    """

    async def run_with_timeout(**fixtures):
        async with asyncio.timeout(_TIMEOUT_S):
            await test(**fixtures)

    @functools.wraps(test)
    def run(**fixtures):
        with (
            patch("agent.system.threads.start_thread", _run_inline),
            patch("asyncio.to_thread", _to_thread_inline),
            asyncio.Runner(loop_factory=VirtualTime().loop) as runner,
        ):
            runner.run(run_with_timeout(**fixtures))

    run.__signature__ = inspect.signature(test)
    del run.__dict__["__wrapped__"]  # pytest must not find the wrapped coroutine.
    return run


def _run_inline(_name, work, _setup):
    future = Future()
    future.set_result(work())
    return future


async def _to_thread_inline(work, *arguments):
    await asyncio.sleep(0)
    return work(*arguments)
