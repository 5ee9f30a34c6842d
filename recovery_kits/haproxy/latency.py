"""Compares a backend's response times and errors between two polls, without I/O."""

from dataclasses import dataclass

from agent.plan.pools.moving_average import Reading, mean_between
from recovery_kits.haproxy.members import BackendStats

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
        start, end = Reading(before.completed, before.average_ms), Reading(self.completed, self.average_ms)
        return mean_between(start, end).mean_ms


def window_start(before: BackendCounters | None, now: BackendCounters) -> BackendCounters:
    """Return the snapshot to measure from: `before`, or `now` if there is none or the counters were reset."""
    return now if before is None or now.completed < before.completed else before
