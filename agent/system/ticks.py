"""Common times at which polling loops wake up, because a wake-up costs more than most of their polls."""

import asyncio

# The event loop can run a timer early by the resolution of its clock, which must not count as another tick.
_TOLERANCE_S = 1e-6


async def sleep_until_tick(interval_s: float) -> None:
    """Sleep until the event loop's time is the next multiple of `interval_s`."""
    now_s = asyncio.get_running_loop().time() + _TOLERANCE_S
    await asyncio.sleep(interval_s - now_s % interval_s + _TOLERANCE_S if interval_s else 0)
