"""Detects stalled and slow block devices by polling the kernel's I/O counters.

Invariants:
- This module reads only sysfs, so a poll never waits for the device.

Source: Documentation/block/stat.rst.
"""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import NamedTuple

from agent.core.ids import Instant

_DONE = (0, 4, 11, 15)  # The fields of `stat` that count completed reads, writes, discards and flushes.
_BUSY_MS = 9


class Answers(NamedTuple):
    """A snapshot of a block device's I/O counters."""

    waiting: int = 0  # Requests that have been issued and have not completed.
    done: int = 0  # The total number of completed requests.
    busy_ms: int = 0  # The total time during which requests were in flight.


def answers(device: str) -> Answers:
    """Read the I/O counters of a device such as "nbd0" or "vda1". All are 0 if the device does not exist."""
    directory = Path("/sys/class/block") / device
    try:
        in_flight = sum(map(int, (directory / "inflight").read_text().split()))
        fields = [int(field) for field in (directory / "stat").read_text().split()]
    except OSError:
        return Answers()
    # Older kernels have fewer fields.
    completed = sum(fields[index] for index in _DONE if index < len(fields))
    return Answers(in_flight, completed, fields[_BUSY_MS])


class Stall:
    """Measures how long a block device has had requests in flight without completing any.

    Each interval between two polls counts for at most `max_gap_ms`. A longer gap means that the agent, and
    perhaps the whole host, was paused, so it does not show that the device was stalled.
    """

    def __init__(self, longest_gap_ms: int) -> None:
        self._longest_gap_ms = longest_gap_ms
        self._looked_at: Instant | None = None
        self._done = 0
        self.ms = 0

    def look(self, now: Instant, seen: Answers) -> int:
        """Record a snapshot of the counters, and return the current stall's duration in milliseconds."""
        if self._looked_at is None or seen.waiting == 0 or seen.done != self._done:
            self.ms = 0
        else:
            self.ms += max(1, min(now - self._looked_at, self._longest_gap_ms))
        self._looked_at, self._done = now, seen.done
        return self.ms


class Pace:
    """Measures a block device's mean service time over a sliding window, to detect a slow device.

    The service time is the device's busy time divided by the number of completed requests, so a deep queue
    alone does not make a device slow. Requests that were issued before the measurement started are excluded.
    """

    WINDOW_MS = 5_000
    # One late request proves nothing. The window grows until it has this many requests, up to MAX_WINDOW_MS.
    LEAST = 6
    LONGEST_MS = 60_000

    def __init__(self, longest_gap_ms: int, slow_after_ms: int) -> None:
        self._longest_gap_ms, self._slow_after_ms = longest_gap_ms, slow_after_ms
        self._looks: deque[tuple[Instant, Answers]] = deque()
        self._looked_at: Instant | None = None
        self._asked_before = 0  # The first window starts when the device has completed this many requests.
        # The mean service time while the device is slow, or 0. An idle device keeps its last value.
        self.slow_ms = 0

    def look(self, now: Instant, seen: Answers, other_ms: int | None = 0) -> None:
        """Record a new snapshot of the counters, and update `slow_ms`. Call this several times per second.

        `reference_ms` is the service time of a device to compare with, or None if that time is unknown. The
        measurement restarts after a gap of more than `max_gap_ms`, and when the counters decrease because the
        device was replaced.
        """
        gap = self._looked_at is None or now - self._looked_at > self._longest_gap_ms
        if gap or (self._looks and seen.done < self._looks[-1][1].done):
            self._looks.clear()
            self._asked_before = seen.done + seen.waiting
        self._looked_at = now
        if not self._looks and seen.done < self._asked_before:
            return
        self._looks.append((now, seen))
        while self._is_too_long(now, seen):
            self._looks.popleft()
        self._judge(other_ms)

    @property
    def ms(self) -> int | None:
        """Return the mean service time in the window, or None if the window is not full yet."""
        if not self._looks:
            return None
        (start, first), (now, last) = self._looks[0], self._looks[-1]
        completed = last.done - first.done
        if now - start < self.WINDOW_MS or completed < self.LEAST:
            return None
        return (last.busy_ms - first.busy_ms) // completed

    def _is_too_long(self, now: Instant, seen: Answers) -> bool:
        """Return whether the oldest snapshot has expired, or the window would be full without it."""
        if len(self._looks) < 2:
            return False
        if now - self._looks[0][0] > self.LONGEST_MS:
            return True
        second_at, second = self._looks[1]
        return now - second_at >= self.WINDOW_MS and seen.done - second.done >= self.LEAST

    def _judge(self, other_ms: int | None) -> None:
        """Update `slow_ms` from the window's mean service time, with hysteresis.

        A device becomes slow when its mean reaches both `slow_after_ms` and twice `reference_ms`. It recovers
        when the mean falls below half of that threshold.
        """
        mean = self.ms
        if mean is None or other_ms is None:
            return
        if mean < max(self._slow_after_ms // 2, other_ms):
            self.slow_ms = 0
        elif self.slow_ms or mean >= max(self._slow_after_ms, 2 * other_ms):
            self.slow_ms = mean
