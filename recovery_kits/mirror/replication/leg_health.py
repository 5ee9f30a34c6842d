"""Monitors a target's leg: how long it has been unresponsive, and whether it is slow.

A target executes requests concurrently, so one write can be stuck while others succeed. The kernel then drops
the connection each time that write times out. A connection that dies again so soon continues the earlier
outage, even if other requests completed in between, and the leg is dropped after `dead_after` like an
unresponsive one.

Invariants:
- Delays during a reconnection, a resync or a gap in polling never mark a leg as slow.
"""

from collections.abc import Callable

from agent.core.ids import Instant, later
from recovery_kits.mirror.nbd.io_stats import LatencyMonitor, StallTimer
from recovery_kits.mirror.replication.link import Link, request_timeout_s
from recovery_kits.mirror.spec import MirrorSpec

POLL_INTERVAL_S = 0.2
MAX_POLL_GAP_MS = 600  # A longer gap between two polls means that the host or the agent was paused.
_RESEND_DELAY_MS = (
    1_500  # After a reconnection, the kernel resends waiting requests at intervals of one second.
)


class LegHealth:
    """Tracks the stall time and the latency of one target's leg by polling its NBD device."""

    def __init__(self, spec: MirrorSpec, local_latency_ms: Callable[[], int | None]) -> None:
        """Create the monitor.

        `local_latency_ms` returns the local disk's mean service time, or None if unknown.
        """
        self._spec, self._local_latency_ms = spec, local_latency_ms
        self._stall, self._latency = StallTimer(MAX_POLL_GAP_MS), self._new_latency_monitor()
        self._dead_since: Instant | None = None
        self._last_outage: tuple[Instant, Instant] | None = None  # its start and its end
        self._polled_at: Instant | None = None
        # The last poll that saw a completed request or followed a gap.
        self._progress_at: Instant | None = None
        self._completed = 0  # The number of completed requests at the last poll.
        self._completed_when_dead = (
            0  # The number of completed requests when the connection was last seen dead.
        )
        self._reconnected = False  # The leg has been reconnected during the current outage.
        self.stalled_ms = 0  # How long the leg has been unresponsive, or 0 if it is responsive.
        self.too_slow_ms = 0  # The mean service time for which the leg is dropped as slow, or 0.

    @property
    def latency_ms(self) -> int | None:
        """Return the leg's mean service time per request, or None if too few requests have been measured."""
        return self._latency.mean_ms

    @property
    def slow_ms(self) -> int:
        """Return the leg's mean service time if the leg is slow, or 0 otherwise."""
        return self._latency.slow_ms

    @property
    def dead_after_ms(self) -> int:
        """Return how long the leg may block writes: `dead_after`, extended after a reconnection."""
        # The extension is granted once per outage, and stays below the longest time that writes may wait.
        extension_ms = _RESEND_DELAY_MS if self._reconnected else 0
        return self._spec.dead_after_ms + extension_ms

    def update(self, now: Instant, link: Link, *, in_sync: bool, excluded: bool) -> None:
        """Poll the link's I/O counters, and update the leg's stall time and latency.

        `in_sync` says that md reports the leg as in sync. `excluded` says that the voters have agreed to
        remove the replica from the in-sync set.
        """
        counters = link.io_counters()
        stalled_ms = self._stall.update(now, counters)
        if not link.events_complete and stalled_ms > self._spec.dead_after_ms // 2:
            link.dead = True  # The kernel's dead-link event may have been missed, so assume the worst.
        self.stalled_ms = max(stalled_ms, self._update_outage(now, link, counters.completed))
        self._reconnected = self._reconnected and self.stalled_ms > 0
        if not in_sync or self._dead_since is not None or self._reconnected:
            self._latency = self._new_latency_monitor()
            return
        self._latency.update(now, counters, self._local_latency_ms())
        if self._spec.drops_slow and not excluded:
            # The value is frozen once the voters have excluded the replica.
            self.too_slow_ms = self._latency.slow_ms

    def record_reconnect(self) -> None:
        """Record that the leg has a new connection. The outage continues until a request completes."""
        self._reconnected = True

    def record_outage(self, since: Instant) -> None:
        """Record that writes have waited for the leg's dead connection from the time `since`."""
        self._dead_since = min(since, self._dead_since or since)

    def record_attach(self) -> None:
        """Reset the outage tracking, because the leg has a new NBD device."""
        self._dead_since = self._progress_at = self._last_outage = None
        self.stalled_ms = 0

    def _update_outage(self, now: Instant, link: Link, completed: int) -> int:
        """Return the duration of the current connection outage, or 0 if there is none.

        An outage ends when a request completes, not when a new connection is established.

        The I/O counters do not show waiting flushes, so a connection can time out without a visible stall.
        The start of an outage is therefore backdated to the last completed request, by at most two fifths of
        `dead_after`. An idle connection is indistinguishable from a stalled one, and this cap leaves it most
        of `dead_after` to reconnect.
        """
        progress_at = self._update_progress_time(now, completed)
        if link.dead:
            self._dead_since, self._completed_when_dead = (
                self._dead_since or self._outage_start(now, progress_at),
                completed,
            )
        elif self._dead_since is not None and completed > self._completed_when_dead:
            self._last_outage, self._dead_since = (self._dead_since, now), None
        return 0 if self._dead_since is None else now - self._dead_since + 1

    def _outage_start(self, now: Instant, progress_at: Instant) -> Instant:
        """Return when the outage began, for a connection that has just died."""
        if self._last_outage is not None:
            start, end = self._last_outage
            if now - end <= 1_000 * request_timeout_s(self._spec) + _RESEND_DELAY_MS:
                return start
        return max(progress_at, later(now, -self._spec.dead_after_ms * 2 // 5))

    def _update_progress_time(self, now: Instant, completed: int) -> Instant:
        """Return the time of the last poll that saw a request complete.

        A gap in polling resets the time to `now`.
        """
        gap = self._polled_at is None or now - self._polled_at > MAX_POLL_GAP_MS
        if gap or self._progress_at is None or completed != self._completed:
            self._progress_at = now
        self._polled_at, self._completed = now, completed
        return self._progress_at

    def _new_latency_monitor(self) -> LatencyMonitor:
        return LatencyMonitor(MAX_POLL_GAP_MS, self._spec.slow_after_ms)
