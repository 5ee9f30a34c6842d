"""The system clocks and the boot ID, from which the runtime takes the timestamps of core events."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from agent.core.events import ClockRead
from agent.core.ids import Instant

# A shift of the wall clock by a second or more counts as a step. Slow polling is sufficient, because the
# durations that depend on the wall clock are measured in hours.
STEP_THRESHOLD_MS, POLL_INTERVAL_S = 1_000, 10.0
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boottime_ms() -> Instant:
    """Return the milliseconds since the host booted, including time spent suspended (CLOCK_BOOTTIME)."""
    return Instant(time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000)


class Clock:
    """The system's clocks as one object, so that a simulation can replace them."""

    def boottime_ms(self) -> Instant:
        """Return the milliseconds since the host booted, which is the time base of the core."""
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
    """Return the kernel's boot ID, which changes every time the host boots."""
    return _BOOT_ID.read_text().strip()


async def watch_wall_clock(feed: Callable[[ClockRead], None]) -> None:
    """Send the wall-clock time to the core at startup and whenever the clock is stepped, until cancelled."""
    offset_ms: int | None = None
    while True:
        at, unix_ms = boottime_ms(), time.time_ns() // 1_000_000
        if offset_ms is None or abs(unix_ms - at - offset_ms) >= STEP_THRESHOLD_MS:
            offset_ms = unix_ms - at
            feed(ClockRead(at, unix_ms))
        await asyncio.sleep(POLL_INTERVAL_S)
