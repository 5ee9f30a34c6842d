"""Client-side rate limiting of AWS calls, so that a faulty kit cannot exhaust the account's API quota.

AWS throttles each account and region with one token bucket per category of call. EC2 allows a burst of 100
and 20 per second for Describe calls, and a burst of 50 and 5 per second for mutating calls (EC2 API
reference, "Request throttling").
"""

import time
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Rate:
    """The parameters of a token bucket: its capacity (`burst`) and its refill rate in requests per second."""

    burst: int
    per_s: float


READS = Rate(burst=50, per_s=10.0)  # half of EC2's quota, leaving the rest to other nodes and clients
CHANGES = Rate(burst=50, per_s=5.0)  # EC2's full quota, so that this limit does not slow a failover
# Covers reads and changes. The account's quota is 10 per second across all regions.
ROUTE53 = Rate(burst=10, per_s=2.0)


class TokenBucket:
    """A token bucket. When it is empty, callers reserve future tokens in FIFO order and get a time to
    wait.
    """

    def __init__(self, rate: Rate, clock_s: Callable[[], float] = time.monotonic) -> None:
        self.rate, self._clock_s = rate, clock_s
        self._tokens, self._refilled_at_s = float(rate.burst), clock_s()

    def take(self, max_wait_s: float) -> float | None:
        """Reserve a token and return the number of seconds to wait before using it.

        Return None and reserve nothing if the wait would exceed `max_wait_s`.
        """
        now_s = self._clock_s()
        self._tokens = min(self.rate.burst, self._tokens + (now_s - self._refilled_at_s) * self.rate.per_s)
        self._refilled_at_s = now_s
        wait_s = max(0.0, (1 - self._tokens) / self.rate.per_s)
        if wait_s > max_wait_s:
            return None
        self._tokens -= 1
        return wait_s
