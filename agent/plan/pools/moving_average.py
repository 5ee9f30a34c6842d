"""Recovers the mean response time between two readings of HAProxy's moving average, without I/O.

Source: HAProxy 2.6, `stream_update_time_stats`. The average is an arithmetic mean for the first 512 requests,
and after that an exponential moving average in which each new request has a weight of 1/512.
"""

from typing import NamedTuple

_WINDOW = 512


class Reading(NamedTuple):
    """The number of requests that a backend has completed, and their moving average."""

    completed: int
    average_ms: int


class Estimate(NamedTuple):
    """A mean response time, and the largest error that the rounding of the moving average can cause."""

    mean_ms: float
    error_ms: float


def mean_between(before: Reading, after: Reading) -> Estimate:
    """Estimate the mean response time of the requests between two readings. There must be at least one."""
    old_count, new_count = min(before.completed, _WINDOW), min(after.completed, _WINDOW)
    unweighted = new_count - old_count
    # This fraction of the earlier sum remains in the moving average.
    decay = (1 - 1 / _WINDOW) ** (after.completed - before.completed - unweighted)
    weight = unweighted * decay + _WINDOW * (1 - decay)
    # HAProxy rounds the average up.
    old_sum = max(0.0, before.average_ms - 0.5) * old_count
    new_sum = max(0.0, after.average_ms - 0.5) * new_count
    return Estimate(
        max(0.0, (new_sum - old_sum * decay) / weight), (new_count + old_count * decay) / 2 / weight
    )
