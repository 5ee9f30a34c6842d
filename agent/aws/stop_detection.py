"""Decides from a series of DescribeInstances results whether an EC2 instance has stopped.

DescribeInstances is eventually consistent, so a result may be minutes old, and a `stopped` result may predate
the instance's latest start.

Invariants:
- `stopped` counts only after a result that showed the instance as `running` or `stopping`.
- `stopped` must then be reported at least `MIN_STOPPED_POLLS` times in a row, over at least `MIN_STOPPED_S`.
"""

MIN_STOPPED_S, MIN_STOPPED_POLLS = 10.0, 5
POWERED_ON_STATES = frozenset({"running", "stopping"})


class StopDetector:
    """Tracks the successive states of one EC2 instance to detect a confirmed transition to `stopped`."""

    def __init__(self) -> None:
        # The times of the consecutive `stopped` results, or None if no powered-on state has preceded them.
        self._stopped_at_s: list[float] | None = None

    def reset(self) -> None:
        """Discard all observed states, because newer information about the instance has superseded them."""
        self._stopped_at_s = None

    def observe(self, state: str, now_s: float) -> bool:
        """Record an instance state, and return whether the instance was seen to stop and has stayed
        stopped.
        """
        if state != "stopped":
            self._stopped_at_s = [] if state in POWERED_ON_STATES else None
        elif self._stopped_at_s is not None:
            self._stopped_at_s.append(now_s)
        stopped_at_s = self._stopped_at_s or []
        return len(stopped_at_s) >= MIN_STOPPED_POLLS and stopped_at_s[-1] - stopped_at_s[0] >= MIN_STOPPED_S
