"""[watchdog]: which device it is, and what it can be set to."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import Meta

from agent.core.model import Cluster

SHORTEST_MS = 1_000  # devices count whole seconds
SLACK_MS = 100  # for the way of the heartbeat that renews authority and of its answer, and for feeding


@dataclass(frozen=True, kw_only=True)
class WatchdogSetup:
    """[watchdog]: what resets this machine when its agent can't."""

    device: Annotated[
        Path,
        Meta(description="A watchdog device that nobody else uses, systemd's RuntimeWatchdogSec neither."),
    ] = Path("/dev/watchdog")


class Timeouts(NamedTuple):
    """What a device is set to, in seconds, besides the shortest."""

    longest_s: int  # ends in time after a renewal that is new
    sure_s: int  # after each renewal. A device that can't be set to it may never be fed


def timeouts_for(cluster: Cluster) -> Timeouts | None:
    """None: no device is used, for it could reset a node that is well.

    A renewal counts from when it was asked for. A peer answers with its next heartbeat, so it may be an
    interval old when it arrives; the arbiter may take a third of a grant.
    """
    beat = cluster.heartbeat
    left_ms = cluster.runs_ms - SLACK_MS
    age_ms = max(beat.interval_ms, beat.dead_after_ms // 3 if cluster.arbiter else 0)
    sure_s = (left_ms - age_ms) // SHORTEST_MS
    return Timeouts(left_ms // SHORTEST_MS, sure_s) if sure_s > 0 else None


def least_dead_after_ms(cluster: Cluster) -> int:
    """From which on a device is used."""
    needed_ms = SHORTEST_MS + SLACK_MS - cluster.margin_ms
    return needed_ms + max(cluster.heartbeat.interval_ms, needed_ms // 2 if cluster.arbiter else 0)
