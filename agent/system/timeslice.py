"""Long work in the event loop, a little at a time.

Keeps: heartbeats and all else have their turn every few milliseconds, and half of the processor's time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Generator
from typing import TypeVar

SLICE_S, PAUSE_S = 0.001, 0.002

T = TypeVar("T")


async def in_slices(work: Generator[None, None, T]) -> T:
    """What it returns; it yields as often as it can."""
    while True:
        until = time.perf_counter() + SLICE_S
        try:
            while time.perf_counter() < until:
                next(work)
        except StopIteration as end:
            result: T = end.value
            return result
        await asyncio.sleep(PAUSE_S)
