"""Tracks the request count and response time of a pool instance from load balancer statistics.

Invariants:
- The statistics of an instance are not attributed to the next instance at the same address.
- An old response time is not reported for an instance that no longer receives requests.
- The rounding of the load balancer's average never makes an instance that has always been fast appear slow.
"""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from agent.plan.pools.moving_average import Reading, mean_between

# The response time is the mean of the last `WINDOW_S`. The window grows up to `MAX_IDLE_S` until it contains
# `MIN_REQUESTS`.
WINDOW_S, MAX_IDLE_S = 10.0, 60.0
MIN_REQUESTS = 10


class _History:
    """The first and the recent readings of one load balancer for one instance."""

    def __init__(self, first: Reading) -> None:
        self._first = self.latest = first
        self._readings = deque[tuple[float, Reading]]()

    def add(self, reading: Reading, at_s: float) -> None:
        """Record a reading, and drop those that no window reaches."""
        self.latest = reading
        self._readings.append((at_s, reading))
        while at_s - self._readings[0][0] >= MAX_IDLE_S:
            self._readings.popleft()

    def window(self, at_s: float) -> tuple[int, float] | None:
        """Return the mean response time and the requests per second up to `at_s`, or None after too few."""
        starts = [
            (read_s, reading)
            for read_s, reading in self._readings
            if WINDOW_S <= at_s - read_s < MAX_IDLE_S
            and self.latest.completed - reading.completed >= MIN_REQUESTS
        ]
        if not starts:
            return None
        start_s, start = starts[-1]
        recent, overall = mean_between(start, self.latest), mean_between(self._first, self.latest)
        # The longer period gives the more precise value, which stands unless the window contradicts it.
        best = overall if abs(overall.mean_ms - recent.mean_ms) <= recent.error_ms else recent
        rate = (self.latest.completed - start.completed) / (at_s - start_s)
        return max(0, round(best.mean_ms - best.error_ms)), rate


@dataclass
class RequestStats:
    """The request statistics of one pool instance. They restart from zero on a new planner node."""

    requests: int = 0
    # The last request total from each load balancer.
    _totals: dict[Hashable, int] = field(default_factory=dict)
    _histories: dict[Hashable, _History] = field(default_factory=dict)
    _age_ms: int = 0

    def update(
        self, balancer: Hashable, total: int, response_ms: int, at_s: float, *, under_way: int = 0
    ) -> None:
        """Update the statistics from one load balancer's request total and average time to first byte.

        `under_way` is the part of `total` that has not completed, and so is not in the average.
        """
        previous, self._totals[balancer] = self._totals.get(balancer, total), total
        was_reloaded = total < previous  # A reload resets the total to 0.
        self.requests += total if was_reloaded else total - previous
        reading, history = Reading(max(total - under_way, 0), response_ms), self._histories.get(balancer)
        if history is None or was_reloaded or reading.completed < history.latest.completed:
            history = self._histories[balancer] = _History(reading)
        history.add(reading, at_s)

    def set_age(self, age_ms: int) -> None:
        """Record the instance's age. A lower age indicates a restart and resets the statistics."""
        if age_ms < self._age_ms:
            self.requests = 0
            self._histories.clear()
        self._age_ms = age_ms

    def response_time_ms(self, at_s: float) -> int | None:
        """Return the recent mean time to first byte over all load balancers' requests, or None if unknown."""
        windows = [window for history in self._histories.values() if (window := history.window(at_s))]
        # The weights are rates, because a quiet load balancer has a longer window.
        total_rate = sum(rate for _, rate in windows)
        return round(sum(mean_ms * rate for mean_ms, rate in windows) / total_rate) if windows else None
