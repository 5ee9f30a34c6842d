"""Hedged requests: wait for a slow request, and meanwhile send others in case it was lost."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from agent.aws.errors import AwsError


async def hedge[T, U](
    request: Coroutine[Any, Any, T], backup: Callable[[], Coroutine[Any, Any, U]], interval_s: float
) -> T | U:
    """Await `request`, start a `backup` request after each `interval_s`, and return the first result.

    An error of `request` is raised at once, whereas an AwsError of a backup is ignored. The caller must limit
    the total time. The remaining requests are cancelled on return.
    """
    first, backups = asyncio.create_task(request), list[asyncio.Task[U]]()
    clock = asyncio.get_running_loop().time
    next_at_s = clock() + interval_s
    try:
        while True:
            pending: list[asyncio.Task[Any]] = [first, *(task for task in backups if not task.done())]
            await asyncio.wait(pending, timeout=next_at_s - clock(), return_when=asyncio.FIRST_COMPLETED)
            if first.done():
                return first.result()
            for task in backups:
                if task.done() and not isinstance(task.exception(), AwsError):
                    return task.result()
            if not any(task.done() for task in pending):
                backups.append(asyncio.create_task(backup()))
                next_at_s = clock() + interval_s
    finally:
        for started in (first, *backups):
            if not started.cancel() and not started.cancelled():
                started.exception()  # Mark the exception as retrieved.
