"""The clocks that the runtime puts into events."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from agent.core.events import ClockRead
from agent.core.ids import Instant

SET_MS, LOOK_S = 1_000, 10.0  # a clock that differs by so much was set; what goes by it is told in hours
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boottime_ms() -> Instant:
    """Milliseconds since the machine booted; goes on while it is suspended."""
    return Instant(time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000)


class Clock:
    """The system's clocks as one object, so that a simulation can replace them."""

    def boottime_ms(self) -> Instant:
        """Return the time on the core's clock."""
        return boottime_ms()

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def time(self) -> float:
        """Return the wall-clock time in seconds since the epoch."""
        return time.time()

    def time_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the epoch."""
        return round(self.time() * 1_000)


def boot_id() -> str:
    """Another one after each boot of the machine."""
    return _BOOT_ID.read_text().strip()


async def tell_time(feed: Callable[[ClockRead], None]) -> None:
    """Tell the core what the wall clock shows, and again whenever somebody has set it."""
    known: int | None = None
    while True:
        at, unix_ms = boottime_ms(), time.time_ns() // 1_000_000
        if known is None or abs(unix_ms - at - known) >= SET_MS:
            known = unix_ms - at
            feed(ClockRead(at, unix_ms))
        await asyncio.sleep(LOOK_S)
