"""Tracks the request count and response time of a pool instance from load balancer statistics.

Invariants:
- The statistics of an instance are not attributed to the next instance at the same address.
- An old response time is not reported for an instance that no longer receives requests.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

# HAProxy averages the response time over about the last 1,000 requests. After this many requests, the
# average no longer reflects the previous instance at the same address.
MIN_REQUESTS = 2_048
MAX_IDLE_S = 60.0


@dataclass
class RequestStats:
    """The request statistics of one pool instance. They restart from zero on a new planner node."""

    requests: int = 0
    _response_ms: int = 0
    _last_request_s: float = float("-inf")  # The time at which new requests were last seen.
    # The last request total from each load balancer.
    _totals: dict[Hashable, int] = field(default_factory=dict)
    _age_ms: int = 0

    def update(self, balancer: Hashable, total: int, response_ms: int, at_s: float) -> None:
        """Update the statistics from one load balancer's request total and average time to first byte."""
        previous = self._totals.get(balancer, total)
        new_requests = total - previous if total >= previous else total  # A reload resets the total to 0.
        self._totals[balancer] = total
        if new_requests:
            self.requests, self._response_ms, self._last_request_s = (
                self.requests + new_requests,
                response_ms,
                at_s,
            )

    def set_age(self, age_ms: int) -> None:
        """Record the instance's age. A lower age indicates a restart and resets the request count."""
        if age_ms < self._age_ms:
            self.requests = 0
        self._age_ms = age_ms

    def response_time_ms(self, at_s: float) -> int | None:
        """Return the average time to first byte, or None after too few or no recent requests."""
        return (
            self._response_ms
            if self.requests >= MIN_REQUESTS and at_s - self._last_request_s < MAX_IDLE_S
            else None
        )
