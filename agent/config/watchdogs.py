"""[watchdog]: which device it is, and what it can be set to."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from agent.core.model import Heartbeat

SHORTEST_MS = 1_000  # devices count whole seconds
SLACK_MS = 100  # for the way of the heartbeat that renews authority and of its answer, and for feeding


@dataclass(frozen=True, kw_only=True)
class WatchdogSetup:
    """[watchdog]: what resets this machine when its agent can't."""

    device: Annotated[
        Path,
        Meta(description="A watchdog device that nobody else uses, systemd's RuntimeWatchdogSec neither."),
    ] = Path("/dev/watchdog")


def least_dead_after_ms(interval_ms: int, margin_ms: int) -> int:
    """With a shorter one a watchdog may reset a node that is well.

    A peer answers a heartbeat with its own next one, so a renewal may be an interval old when it arrives.
    The shortest timeout must still fit in what is left of it, or the device is never fed.
    """
    return SHORTEST_MS + SLACK_MS + interval_ms - margin_ms


def timeout_for(heartbeat: Heartbeat, margin_ms: int) -> int | None:
    """The longest timeout in seconds that a new grant and the margin allow; None: no device is used."""
    if heartbeat.dead_after_ms < least_dead_after_ms(heartbeat.interval_ms, margin_ms):
        return None
    return (heartbeat.dead_after_ms + margin_ms - SLACK_MS) // SHORTEST_MS
