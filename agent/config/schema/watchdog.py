"""The [watchdog] table, and the calculation of watchdog timeouts from the cluster's heartbeat timing."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import Meta

from agent.core.model import Cluster

MIN_TIMEOUT_MS = 1_000  # Watchdog devices count in whole seconds.
SLACK_MS = 100  # Allowance for the round trip of a lease renewal and for feeding the watchdog.


@dataclass(frozen=True, kw_only=True)
class WatchdogSetup:
    """The [watchdog] table: the device that resets the host if the agent hangs and cannot self-fence."""

    device: Annotated[
        Path,
        Meta(
            description="The watchdog device that resets the host if the agent hangs. No other program may "
            "use it, including systemd's `RuntimeWatchdogSec`."
        ),
    ] = Path("/dev/watchdog")


class Timeouts(NamedTuple):
    """The timeouts, in seconds, that the watchdog device must support. The agent also uses shorter ones."""

    longest_s: int  # Expires before the self-fence deadline if the lease renewal arrived without delay.
    # Expires before the self-fence deadline after any renewal, even a delayed one. A device that does not
    # support this timeout might never be fed.
    safe_s: int


def timeouts_for(cluster: Cluster) -> Timeouts | None:
    """Return the watchdog timeouts for the cluster, or None if even 1 s is too long for its leases.

    In that case no watchdog is used, because it could reset a healthy node.

    A lease renewal is valid from the time it was requested. A peer responds with its next heartbeat, so the
    renewal can be one heartbeat interval old when it arrives. The arbiter can take a third of the lease
    duration.
    """
    heartbeat = cluster.heartbeat
    available_ms = cluster.runs_ms - SLACK_MS
    age_ms = max(heartbeat.interval_ms, heartbeat.dead_after_ms // 3 if cluster.arbiter else 0)
    safe_s = (available_ms - age_ms) // MIN_TIMEOUT_MS
    return Timeouts(available_ms // MIN_TIMEOUT_MS, safe_s) if safe_s > 0 else None


def min_dead_after_ms(cluster: Cluster) -> int:
    """Return the smallest `dead_after`, in milliseconds, with which the cluster can use a watchdog."""
    needed_ms = MIN_TIMEOUT_MS + SLACK_MS - cluster.margin_ms
    return needed_ms + max(cluster.heartbeat.interval_ms, needed_ms // 2 if cluster.arbiter else 0)
