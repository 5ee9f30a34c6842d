"""Detects stalled and slow block devices by polling the kernel's I/O counters.

Invariants:
- This module reads only sysfs, so a poll never waits for the device.

Source: Documentation/block/stat.rst.
"""

from collections import deque
from pathlib import Path
from typing import NamedTuple

from agent.core.ids import Instant

_COMPLETED_FIELDS = (
    0,
    4,
    11,
    15,
)  # The fields of `stat` that count completed reads, writes, discards and flushes.
_BUSY_MS_FIELD = 9
_WAITED_MS_FIELD = 10
_SECTOR_FIELDS = (2, 6)  # The fields that count the sectors read and written.


class IoCounters(NamedTuple):
    """A snapshot of a block device's I/O counters."""

    in_flight: int = 0  # Requests that have been issued and have not completed.
    completed: int = 0  # The total number of completed requests.
    busy_ms: int = 0  # The total time during which requests were in flight.
    waited_ms: int = 0  # The sum of the latencies of the completed requests.
    sectors: int = 0  # The total number of sectors read and written.


def read_io_counters(device: str) -> IoCounters:
    """Read the I/O counters of a device such as "nbd0" or "vda1". All are 0 if the device does not exist."""
    directory = Path("/sys/class/block") / device
    try:
        in_flight = sum(map(int, (directory / "inflight").read_text().split()))
        fields = [int(field) for field in (directory / "stat").read_text().split()]
    except OSError:
        return IoCounters()
    # Older kernels have fewer fields.
    completed = sum(fields[index] for index in _COMPLETED_FIELDS if index < len(fields))
    sectors = sum(fields[index] for index in _SECTOR_FIELDS)
    return IoCounters(in_flight, completed, fields[_BUSY_MS_FIELD], fields[_WAITED_MS_FIELD], sectors)


class StallTimer:
    """Measures how long a block device has had requests in flight without completing any.

    Each interval between two polls counts for at most `max_gap_ms`. A longer gap means that the agent, and
    perhaps the whole host, was paused, so it does not show that the device was stalled.
    """

    def __init__(self, max_gap_ms: int) -> None:
        self._max_gap_ms = max_gap_ms
        self._polled_at: Instant | None = None
        self._completed = 0
        self.stalled_ms = 0

    def update(self, now: Instant, counters: IoCounters) -> int:
        """Record a snapshot of the counters, and return the current stall's duration in milliseconds."""
        if self._polled_at is None or counters.in_flight == 0 or counters.completed != self._completed:
            self.stalled_ms = 0
        else:
            self.stalled_ms += max(1, min(now - self._polled_at, self._max_gap_ms))
        self._polled_at, self._completed = now, counters.completed
        return self.stalled_ms


class LatencyMonitor:
    """Measures a block device's mean service time over a sliding window, to detect a slow device.

    The service time is the device's busy time divided by the number of completed requests, so a deep queue
    alone does not make a device slow. Requests that were issued before the measurement started are excluded.
    """

    WINDOW_MS = 5_000
    # One late request proves nothing. The window grows until it has this many requests, up to MAX_WINDOW_MS.
    MIN_REQUESTS = 6
    MAX_WINDOW_MS = 60_000

    def __init__(self, max_gap_ms: int, slow_after_ms: int) -> None:
        self._max_gap_ms, self._slow_after_ms = max_gap_ms, slow_after_ms
        self._snapshots: deque[tuple[Instant, IoCounters]] = deque()
        self._polled_at: Instant | None = None
        self._issued_before_window = (
            0  # The first window starts when the device has completed this many requests.
        )
        # The mean service time while the device is slow, or 0. An idle device keeps its last value.
        self.slow_ms = 0

    def update(self, now: Instant, counters: IoCounters, reference_ms: int | None = 0) -> None:
        """Record a new snapshot of the counters, and update `slow_ms`. Call this several times per second.

        `reference_ms` is the service time of a device to compare with, or None if that time is unknown. The
        measurement restarts after a gap of more than `max_gap_ms`, and when the counters decrease because the
        device was replaced.
        """
        gap = self._polled_at is None or now - self._polled_at > self._max_gap_ms
        if gap or (self._snapshots and counters.completed < self._snapshots[-1][1].completed):
            self._snapshots.clear()
            self._issued_before_window = counters.completed + counters.in_flight
        self._polled_at = now
        if not self._snapshots and counters.completed < self._issued_before_window:
            return
        self._snapshots.append((now, counters))
        while self._can_drop_oldest(now, counters):
            self._snapshots.popleft()
        self._evaluate(reference_ms)

    @property
    def mean_ms(self) -> int | None:
        """Return the mean service time in the window, or None if the window is not full yet."""
        if not self._snapshots:
            return None
        (start, first), (now, last) = self._snapshots[0], self._snapshots[-1]
        completed = last.completed - first.completed
        if now - start < self.WINDOW_MS or completed < self.MIN_REQUESTS:
            return None
        return (last.busy_ms - first.busy_ms) // completed

    def _can_drop_oldest(self, now: Instant, counters: IoCounters) -> bool:
        """Return whether the oldest snapshot has expired, or the window would be full without it."""
        if len(self._snapshots) < 2:
            return False
        if now - self._snapshots[0][0] > self.MAX_WINDOW_MS:
            return True
        second_at, second = self._snapshots[1]
        return (
            now - second_at >= self.WINDOW_MS and counters.completed - second.completed >= self.MIN_REQUESTS
        )

    def _evaluate(self, reference_ms: int | None) -> None:
        """Update `slow_ms` from the window's mean service time, with hysteresis.

        A device becomes slow when its mean reaches both `slow_after_ms` and twice `reference_ms`. It recovers
        when the mean falls below half of that threshold.
        """
        mean = self.mean_ms
        if mean is None or reference_ms is None:
            return
        if mean < max(self._slow_after_ms // 2, reference_ms):
            self.slow_ms = 0
        elif self.slow_ms or mean >= max(self._slow_after_ms, 2 * reference_ms):
            self.slow_ms = mean
