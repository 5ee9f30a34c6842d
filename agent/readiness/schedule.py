"""The times at which a standby checks its readiness for one hierarchy without being asked."""

from agent.core.enums import ReadinessState

CHECK_INTERVAL_S = 300.0
REPAIR_INTERVAL_S = 30.0  # the longest interval while the standby is not ready
FIRST_RETRY_S = 2.0  # The interval doubles with each result other than "ready".
SETTLE_S = 0.5  # the delay after a change of the owner or the configuration
INITIAL_DELAY_S = 60.0  # the delay before the first check if the hierarchy is not in service


class CheckSchedule:
    """The schedule for one owner and one configuration. It is replaced when either changes."""

    def __init__(self, now_s: float, *, is_running: bool) -> None:
        self.due_s = now_s + (SETTLE_S if is_running else INITIAL_DELAY_S)
        self._is_running, self._retry_s = is_running, FIRST_RETRY_S
        self._last = ReadinessState.READY

    def confirms(self, result: ReadinessState) -> bool:
        """Return whether a result counts. The first bad one may only reflect a change that is in progress."""
        return (
            result is ReadinessState.READY or self._last is not ReadinessState.READY or not self._is_running
        )

    def advance(self, now_s: float, result: ReadinessState) -> None:
        """Schedule the check that follows `result`."""
        self._last = result
        if result is ReadinessState.READY or not self._is_running:
            self.due_s, self._retry_s = now_s + CHECK_INTERVAL_S, FIRST_RETRY_S
            return
        max_s = REPAIR_INTERVAL_S if result is ReadinessState.NOT_READY else CHECK_INTERVAL_S
        interval_s = min(self._retry_s, max_s)
        self.due_s, self._retry_s = now_s + interval_s, 2 * interval_s
