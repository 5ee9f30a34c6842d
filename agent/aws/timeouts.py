"""Timeouts that grow on retry, so that a slow AWS API is not mistaken for an unavailable one.

Invariants:
- A timeout is never shorter than its configured value.
- A timeout grows only within a `time_budget`, and one call gets only a share of the budget's remaining time.
  An action therefore still reports an unknown result before its own timeout expires.
- After a call has timed out at the maximum, the timeout restarts from its configured value. The API is then
  unavailable rather than slow, and short attempts notice its return sooner.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

GRACE_S = 0.5  # the time that a call may take in addition to its connect and read timeouts
GROWTH = 2.0  # the factor by which a timeout grows after it has expired
HOLD_S = 60.0  # how long a timeout stays raised after the latest slow call
CALLS_PER_ACTION = 6  # A restore makes a change and reads it back, and attempts each call three times.


@dataclass(frozen=True)
class Timeouts:
    """The timeouts of one AWS call."""

    connect_s: float
    read_s: float
    total_s: float

    def scaled(self, factor: float, max_s: float = math.inf) -> Timeouts:
        """Multiply the timeouts by `factor`, but do not raise any of them above `max_s`."""
        values = (self.connect_s, self.read_s, self.total_s)
        return Timeouts(*(max(value, min(value * factor, max_s)) for value in values))


class TimeoutScale:
    """The factor by which the timeouts of one API currently exceed their configured values."""

    def __init__(self, max_factor: float) -> None:
        self._max_factor = max(max_factor, 1.0)
        self._factor, self._raised_until_s = 1.0, -math.inf

    @property
    def factor(self) -> float:
        """Return the factor for the next call."""
        return self._factor if time.monotonic() < self._raised_until_s else 1.0

    def record_timeout(self, factor: float) -> None:
        """Record that a call made with `factor` timed out. Concurrent calls count as one."""
        if factor == self.factor:
            self._set(1.0 if factor >= self._max_factor else factor * GROWTH)

    def record_response(self, needed_factor: float) -> None:
        """Record a response that took `needed_factor` times the configured timeout.

        A fast response does not lower the factor, because other operations of the API may still be slow.
        """
        if needed_factor * GROWTH > 1:
            self._set(max(needed_factor * GROWTH, self.factor / GROWTH))

    def _set(self, factor: float) -> None:
        self._factor, self._raised_until_s = min(factor, self._max_factor), time.monotonic() + HOLD_S


_budget: ContextVar[tuple[float, int]] = ContextVar("budget", default=(-math.inf, 1))
# The timeouts of the call that this worker thread is making.
CALL_TIMEOUTS: ContextVar[Timeouts | None] = ContextVar("call_timeouts", default=None)


@contextmanager
def using[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable for the duration of the `with` block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def time_budget(seconds: float, calls: int = CALLS_PER_ACTION) -> Iterator[None]:
    """Let the timeouts of AWS calls grow, as long as `calls` more calls would end within `seconds` from now.

    The budget applies to the `with` block and to the tasks that it creates.
    """
    with using(_budget, (time.monotonic() + seconds, calls)):
        yield


def budget_per_call_s() -> float:
    """Return the time to which the next call's timeouts may grow. It is 0 outside a `time_budget`."""
    deadline_s, calls = _budget.get()
    return max(deadline_s - time.monotonic(), 0.0) / calls
