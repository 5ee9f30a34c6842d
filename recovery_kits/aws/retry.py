"""Retries AWS calls after transient errors, with exponential backoff and full jitter."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from agent.aws import AwsError

MAX_ATTEMPTS = 3  # If all attempts fail with transient errors, the result is unknown.
BACKOFF_S = 0.2  # the upper bound of the first random delay, which doubles with each attempt


async def with_retries[T](call: Callable[[], Awaitable[T]]) -> T:
    """Await `call`, making up to `MAX_ATTEMPTS` attempts while it fails with a transient AwsError.

    Raise the last AwsError if no attempt succeeds.
    """
    for attempt in range(MAX_ATTEMPTS - 1):
        try:
            return await call()
        except AwsError as error:
            if not error.passing:
                raise
        await back_off(attempt)
    return await call()


async def back_off(attempt: int) -> None:
    """Sleep for a random backoff delay after the failed attempt number `attempt`, counted from 0."""
    await asyncio.sleep(random.uniform(0, BACKOFF_S * 2**attempt))  # noqa: S311 (jitter)
