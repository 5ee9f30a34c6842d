"""Cooperative time slicing of long computations on the event loop.

Invariants:
- Heartbeats and other tasks get to run every few milliseconds, and get at least half of the CPU time.
"""

import asyncio
import time
from collections.abc import Generator

SLICE_S, PAUSE_S = 0.001, 0.002


async def run_in_slices[T](work: Generator[None, None, T]) -> T:
    """Run the generator `work` in short time slices with pauses in between, and return its return value.

    The generator should yield as often as possible, because a slice can end only at a yield.
    """
    while True:
        until = time.perf_counter() + SLICE_S
        try:
            while time.perf_counter() < until:
                next(work)
        except StopIteration as end:
            result: T = end.value
            return result
        await asyncio.sleep(PAUSE_S)
