"""Recovers a backend's mean response time between two polls from HAProxy's moving average, without I/O.

Source: HAProxy 2.6, `stream_update_time_stats`. The average is an arithmetic mean for the first 512 requests,
and after that an exponential moving average in which each new request has a weight of 1/512.
"""

from __future__ import annotations

from dataclasses import dataclass

from recovery_kits.haproxy.members import BackendStats

_WINDOW = 512
_MIN_REQUESTS = 50  # HAProxy rounds its average to milliseconds, so fewer requests give no usable estimate.
_MAX_ERROR_RATE = 0.1  # A backend counts as failing if more than this fraction of its responses are errors.


@dataclass(frozen=True)
class BackendCounters:
    """A snapshot of HAProxy's counters for one backend, which restart at zero on every reload."""

    completed: int = 0
    errors: int = 0  # The number of responses with a 5xx status.
    average_ms: int = 0  # HAProxy's moving average of the time until a response begins.

    @classmethod
    def from_stats(cls, stats: BackendStats) -> BackendCounters:
        """Take a snapshot of the counters in a backend's current statistics."""
        return cls(stats.total - stats.under_way, stats.errors, stats.begins_ms)

    def has_enough_since(self, before: BackendCounters) -> bool:
        """Return whether enough requests have completed since `before` to estimate their response time."""
        return self.completed - before.completed >= _MIN_REQUESTS

    def is_failing_since(self, before: BackendCounters) -> bool:
        """Return whether more than 10 % of the requests completed since `before` received a 5xx status."""
        return self.errors - before.errors > _MAX_ERROR_RATE * (self.completed - before.completed)

    def mean_response_ms(self, before: BackendCounters) -> float:
        """Estimate the mean response time, in milliseconds, of the requests completed since `before`.

        The caller must check `has_enough_since` first.
        """
        unweighted = min(self.completed, _WINDOW) - min(before.completed, _WINDOW)
        # This fraction of the earlier sum remains in the moving average.
        decay = (1 - 1 / _WINDOW) ** (self.completed - before.completed - unweighted)
        return max(0.0, (self._sum() - before._sum() * decay) / (unweighted * decay + _WINDOW * (1 - decay)))

    def _sum(self) -> float:
        return max(0.0, self.average_ms - 0.5) * min(
            self.completed, _WINDOW
        )  # HAProxy rounds the average up.


def window_start(before: BackendCounters | None, now: BackendCounters) -> BackendCounters:
    """Return the snapshot to measure from: `before`, or `now` if there is none or the counters were reset."""
    return now if before is None or now.completed < before.completed else before
