"""Admission control for async mode: limits the backlog to the amount that the target can write in time.

Once the oldest unconfirmed write is older than `max_lag_time`, all writes wait. After a burst that the target
needs a long time to absorb, that wait looks like a hung target. The source would drop the target, and a full
resync to it would never finish. The relay therefore measures the target's speed and accepts only as much as
the target can write in half of `max_lag_time`.

A target can be limited by its throughput, its IOPS or the latency of a barrier, so each has its own rate.
"""

from recovery_kits.mirror.relay.backlog import LagLimit, Load

_MIN_HORIZON_MS = 500
_SAMPLE_MS = 250  # The length of one speed sample. Only time in which the target has work counts.
_SATURATED_MS = 500  # a write that waited this long was queued behind others
_MIN_RATES = (2_000.0, 0.1, 0.02)  # per millisecond: 2 MB/s, 100 writes/s and 20 barriers/s


class Admission:
    """Estimates the write speed of an async target, and decides whether its backlog may grow.

    `Backlog` separately enforces the configured lag limit.
    """

    def __init__(self, bound: LagLimit) -> None:
        self._horizon_ms = max(bound.max_age_ms // 2, _MIN_HORIZON_MS)
        self._rates: tuple[float, ...] = _MIN_RATES
        self._sample, self._sample_ms = Load(), 0
        self._confirmed_at_ms = 0

    def admits(self, backlog: Load) -> bool:
        """Return whether the target, at its estimated speed, can write `backlog` within the time horizon."""
        return all(
            amount <= rate * self._horizon_ms for amount, rate in zip(backlog, self._rates, strict=True)
        )

    def record(self, confirmed: Load, waited_ms: int, now_ms: int) -> None:
        """Update the speed estimate with newly confirmed writes, the oldest of which waited for `waited_ms`.

        A target that keeps up reveals only a lower bound of its speed, so the estimate is lowered only when
        the target is saturated.
        """
        self._sample = self._sample.plus(confirmed)
        self._sample_ms += min(waited_ms, now_ms - self._confirmed_at_ms)
        self._confirmed_at_ms = now_ms
        complete, duration_ms = self._sample_ms >= _SAMPLE_MS, max(self._sample_ms, _SAMPLE_MS)
        floors = _MIN_RATES if complete and waited_ms >= _SATURATED_MS else self._rates
        self._rates = tuple(
            max(amount / duration_ms, floor) for amount, floor in zip(self._sample, floors, strict=True)
        )
        if complete:
            self._sample, self._sample_ms = Load(), 0
