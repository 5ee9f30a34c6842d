"""Readiness, watchdog and shutdown notifications to systemd. Without systemd, nothing is sent.

Invariants:
- A hung or missing systemd never blocks the agent. (The `notify` function of systemd-python would block.)
"""

import asyncio
import os
import socket
from collections.abc import Callable


def notify(state: str) -> None:
    """Send a state such as "READY=1" to systemd without blocking. See sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address[:1] not in {"/", "@"}:
        return
    if address[0] == "@":  # The address is in the abstract socket namespace.
        address = f"\0{address[1:]}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        sock.setblocking(False)
        try:
            sock.sendto(state.encode(), address)
        except OSError:
            return  # systemd is gone or its queue is full. The next notification will suffice.


def watchdog_period_s() -> float | None:
    """Return the interval in seconds between keep-alive pings to systemd, a third of its watchdog timeout.

    Return None if systemd's watchdog is not enabled for this process.
    """
    timeout_us = os.environ.get("WATCHDOG_USEC", "")
    watched = os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    return int(timeout_us) / 1_000_000 / 3 if timeout_us.isdigit() and watched else None


async def feed_watchdog(alive: Callable[[], bool]) -> None:
    """Ping systemd's service watchdog periodically, whenever `alive()` is true, until cancelled.

    Return immediately if that watchdog is not enabled.
    """
    period_s = watchdog_period_s()
    while period_s is not None:
        if alive():
            notify("WATCHDOG=1")
        await asyncio.sleep(period_s)


def under_systemd() -> bool:
    """Return whether this process's output is connected to the systemd journal."""
    return "JOURNAL_STREAM" in os.environ
